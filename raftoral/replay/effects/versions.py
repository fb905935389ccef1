"""`run_version`, with which one function serves several versions of a workflow.

Version 2 of a workflow adds a fraud check before the charge. Live runs of version 1 have no such step in their
histories, and would not replay. So the code takes the step only ``if run_version() >= 2``.
"""

from __future__ import annotations

from contextvars import ContextVar

from raftoral.errors import UsageError

current_version: ContextVar[int] = ContextVar("current_version", default=0)
"""The version of the run whose Python code is executing; 0 outside workflow code."""


def run_version() -> int:
    """Return the version of the current run, so that a `durable` function can branch on it.

    It is the same in every branch, and records nothing. Raises `UsageError` outside workflow code.
    """
    if version := current_version.get():
        return version
    raise UsageError(
        "`run_version()` works only in workflow code; pass its result to an activity as an argument, "
        "and to a query in a checkpoint"
    )
