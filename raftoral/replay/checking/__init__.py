"""Decides whether a history fits other code, and explains where it does not."""
