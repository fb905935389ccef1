"""Retry an ended run: find the failures that ended it, truncate its history, and remember what was dropped.

Start with `truncation`, which draws a history and its cut. `raftoral.runtime.control.retry.retry_and_fork` follows one
retry from the request to the run's next owner. `dropped_steps` records the dropped steps, and `reuse` looks them up.
"""
