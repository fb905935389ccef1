"""The release check: whether the live runs of a Python workflow continue on edited code."""
