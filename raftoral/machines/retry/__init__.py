"""Retry an ended run: find the failures that ended it, truncate its history, and reuse finished steps."""
