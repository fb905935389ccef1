"""Lists the pending steps of a tree of runs, and suggests commands that complete them."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from raftoral.replay.waits import (
    CallbackWait,
    ChildWait,
    ComputeWait,
    SignalWait,
    TimerWait,
    UpdateWait,
)
from raftoral.values import format_span, span_of

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftoral.replay.waits import Wait
    from raftoral_repl.history import History, Route


class PendingStep(NamedTuple):
    """A pending step of the run at ``route``."""

    route: Route
    history: History
    wait: Wait

    @property
    def name(self) -> str:
        """The name of the step's activity, workflow, signal or update."""
        return self.history.trace.name_of(self.wait.path)

    @property
    def needs_result(self) -> bool:
        """Whether the command `answer` applies. A child that runs locally needs none."""
        is_call = isinstance(self.wait, ComputeWait | ChildWait | CallbackWait)
        return is_call and self.wait.path not in self.history.children


def pending_steps(history: History, route: Route = ()) -> Iterator[PendingStep]:
    """Yield the pending steps of a run and its descendants."""
    for child_route, each in history.tree(route):
        if not each.has_ended:
            yield from (PendingStep(child_route, each, wait) for wait in each.trace.waits.values())


def hint(step: PendingStep, *, is_first: bool) -> str:
    """Return the commands to suggest for a step. ``is_first``: `answer` selects this step without a key."""
    wait, code = step.wait, step.history.trace.code
    due = getattr(wait, "due", None) or getattr(wait, "not_before", None) or 0
    remaining = due - step.history.clock
    advance = [f"`advance` ({format_span(span_of(remaining))})"] if remaining > 0 else []
    if isinstance(wait, SignalWait | UpdateWait):
        command = "signal" if isinstance(wait, SignalWait) else "update"
        commands = [f"`{command} {code.call_text(step.name, code.message_fields(wait))}`"]
    elif isinstance(wait, TimerWait):
        commands = []
    elif step.needs_result:
        key = "" if is_first else f"{wait.path} "
        commands = [
            f"`answer {key}result = {code.result_text(wait)}`",
            f"`answer {key}fails ERROR`",
        ]
        commands += ["`mock`"] * (not isinstance(wait, CallbackWait))
        commands += ["`real`"] * isinstance(wait, ComputeWait)
    else:
        return ""
    *most, last = commands + advance or [""]
    return last and f"type {', '.join(most)}{' or ' * bool(most)}{last}"
