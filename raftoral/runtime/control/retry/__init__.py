"""Retries and forks: where a history is cut, and whether the run may continue from there."""
