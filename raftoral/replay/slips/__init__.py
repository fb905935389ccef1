"""Finds *slips* while Python code runs: misuses of the API that Python accepts, and that would silently do harm.

- `direct_calls`: workflow code calls an activity instead of yielding a step.
- `handles`: code tests or formats a handle, such as a checkpoint, instead of its value.
- `unyielded`: an effect is created, and never yielded.
- `reporting`: finds the application's line, and raises the error or warns (`raftoral.advice.slips`).
"""
