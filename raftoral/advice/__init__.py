"""Warnings and suggestions for users, and the comments that silence them. None of this changes a result."""
