"""Retrying an ended run: the failures that ended it, where its history is cut, and what it reuses."""
