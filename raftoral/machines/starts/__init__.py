"""Handlers that start a run, or a new generation of one."""
