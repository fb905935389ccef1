"""Delivers the messages that one group sends to another."""
