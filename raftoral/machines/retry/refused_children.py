"""Lets a retry make a corrected call if the start of a child was refused. Pure functions of events.

A workflow calls a child with an input that the child rejects, and fails. A retry normally drops only the failure:

    ChildRequested(invoice, bad input) | ChildEnded(InvalidInput)   RunEnded
                                       ^ the `Cut`: the events before it are kept

The kept *request* holds the child's version and input. So the retry would ask for the same start again, even on
corrected code. `drop_requests` therefore moves the cut before the request. The other functions find the requests that
had to stay, so that the operator can be advised to fork the run.

A *path* is a step's name in its run. A `Cut` has the positions of the events that are ``kept`` and ``dropped``, and of
the ``causes`` of the run's end. It also has the paths of the steps whose failures the code has ``handled``. A
*detached* child is one that its parent starts without waiting for it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftoral.machines.retry.effectless import WITHOUT_EFFECT
from raftoral.machines.retry.steps import failure_name, path_of
from raftoral.replay.history import ChildEnded, ChildRequested, RunAsked

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from raftoral.machines.retry.truncation import Cut
    from raftoral.replay.history import Event

START_ERRORS: Final = ("UnknownDefinition", "InvalidInput")
"""The names of the errors with which a start is refused.

Replicas use them when they apply log entries, and all must get the same result, so the list must not change.
"""
START_REFUSED: Final = "StartRefused"
"""If no caller waits for a refused start, as for a detached child, a failed run is stored under the child's id.

This is the name of its error, which a step gets if it awaits that run later.
"""


def drop_requests(events: Sequence[Event], cut: Cut, never_started: Collection[str]) -> Cut:
    """Return a cut that also drops the refused requests that directly precede its first dropped event.

    Only events without an effect, such as log lines, may lie in between, so that no other work is dropped. The cut is
    unchanged unless a refusal caused the run's end.

    ``never_started`` holds the paths of the steps whose children were refused. The history alone would not show that:
    a child that has started and done some work can fail with ``InvalidInput`` too, from a call of its own.
    """
    # Two kinds of step keep their failures, and so their requests: one whose failure the code has `handled`, and one
    # that an earlier retry has `pinned` to its outcome, which holds even if its arguments change.
    refused = {*never_started} - {*cut.handled, *cut.pinned}
    has_caused_end = any(path_of(events[at]) in refused for at in cut.causes)
    if not has_caused_end:
        return cut
    first_dropped = min(cut.dropped)
    # A cut is not always a single point. It may keep later results of children, which would not be sent a second time.
    # A kept result needs its request, so those requests stay.
    refused -= {path_of(events[at]) for at in cut.kept if at > first_dropped}
    # Walk back from the cut, over refused requests and harmless events, to the earliest such request.
    first_request = first_dropped
    for at in reversed([at for at in cut.kept if at < first_dropped]):
        if isinstance(events[at], ChildRequested) and path_of(events[at]) in refused:
            first_request = at
        elif not isinstance(events[at], WITHOUT_EFFECT):
            break
    moved = {at for at in cut.kept if first_request <= at < first_dropped}
    return cut._replace(
        kept=[at for at in cut.kept if at not in moved], dropped=sorted({*cut.dropped, *moved})
    )


def kept_request(events: Sequence[Event], cut: Cut) -> int | None:
    """Return the position of the first kept request whose step is attempted again after one of `START_ERRORS`."""
    dropped = (events[at] for at in cut.dropped)
    refused = {
        end.path
        for end in dropped
        if isinstance(end, ChildEnded) and failure_name(end) in START_ERRORS
    }
    repeated = refused.difference(cut.handled)
    requests = (at for at in cut.kept if isinstance(events[at], ChildRequested))
    return next((at for at in requests if path_of(events[at]) in repeated), None)


def awaited_start(events: Sequence[Event], cut: Cut) -> int | None:
    """Return the position of a kept request for a detached child that never started, and whose result the run awaited.

    Suppose that the code starts a detached child, that start is refused, and a later step awaits the child's result and
    fails. A retry repeats only that later step, which then fails again. Return None if there is no such request.
    """
    # The steps that have failed so, and that the retry attempts again.
    failed = {
        path_of(events[at]) for at in cut.dropped if failure_name(events[at]) == START_REFUSED
    }.difference(cut.handled)
    # `RunAsked` with the verb "result" is a step that awaits the run `target`.
    awaited = {
        each.target
        for each in events
        if isinstance(each, RunAsked) and each.verb == "result" and each.path in failed
    }
    for at in cut.kept:
        if isinstance(event := events[at], ChildRequested) and event.id in awaited:
            return at
    return None
