"""Context variables that tell which of the application's code is running."""

from __future__ import annotations

from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from raftoral.errors import UsageError
    from raftoral.replay.activity.context import ActivityContext
    from raftoral.replay.effects import Workflow
    from raftoral.replay.slips.unyielded import Leftovers

attempt_context: ContextVar[ActivityContext] = ContextVar("attempt_context")

current_workflow: ContextVar[tuple[Workflow[Any, Any], Leftovers | None] | None] = ContextVar(
    "current_workflow", default=None
)
"""In the branches of a Python workflow: that workflow and, in a test, the run's leftovers."""

raised_slips: ContextVar[list[UsageError] | None] = ContextVar("raised_slips", default=None)
"""In the code of a run whose rules have ``stops_at_slips``: the slips that it has raised since its last effect."""
