"""Formats events, values and failures for people."""
