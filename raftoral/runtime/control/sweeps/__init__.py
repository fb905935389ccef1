"""Periodic searches for runs that would wait forever, and for records that are no longer needed."""
