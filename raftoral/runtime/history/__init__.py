"""Histories: reading, export and replay."""
