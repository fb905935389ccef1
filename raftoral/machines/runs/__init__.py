"""Handlers for an existing run: its history, messages, owner, end and removal."""
