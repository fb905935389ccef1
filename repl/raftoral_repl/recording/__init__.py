"""Writes a test from a history."""
