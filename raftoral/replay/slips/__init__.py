"""Finds the slips of Python code while it runs. None of this changes a result; see `raftoral.advice.slips`."""
