"""The release check: whether the live runs of a workflow with ``since`` continue on edited code."""
