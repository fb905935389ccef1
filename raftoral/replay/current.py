"""Context variables that tell which of the application's code is running.

Functions such as `emit` take no argument that names their run, and some calls are right in an activity but wrong in
workflow code. So the engine sets these variables around the application's code.
"""

from __future__ import annotations

from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from raftoral.errors import UsageError
    from raftoral.replay.activity.context import ActivityContext
    from raftoral.replay.effects import Workflow
    from raftoral.replay.slips.unyielded import Leftovers

attempt_context: ContextVar[ActivityContext] = ContextVar("attempt_context")
"""In an activity: the context of its attempt. It is unset elsewhere."""

current_workflow: ContextVar[tuple[Workflow[Any, Any], Leftovers | None] | None] = ContextVar(
    "current_workflow", default=None
)
"""In the branches of a Python workflow: that workflow and, in a test, the tracker of effects that are never yielded."""

raised_slips: ContextVar[list[UsageError] | None] = ContextVar("raised_slips", default=None)
"""In workflow code: the errors for misuses of the API (*slips*) that it has raised since its last effect.

The scheduler reads the list, and so stops the run even if the code has caught such an error. It is None in the runs of
releases before 2.0 (without `Rules.stops_at_slips`), which only get a warning.
"""
