"""Completes a recorded run with what a fork or a test needs beyond its history: its children and present state.

An order waits for its child `payment`. The order's history has only the request for that child, and later its result.
If the user changes what the order passes to it, the debugger must run the child's code again, with the child's recorded
results. So before such a *fork*, an in-memory copy of a history with a change applied, the descendants' histories are
fetched from the cluster.

A child is *unforkable* if running its code would not repeat its history, for example because an operator has cancelled
it. Then only its result is used.

``session.run`` is the run that is open in the debugger. Its ``root`` is the `History` that the user is looking at: the
recorded one, or a fork. A history's ``parent`` is the one that it was forked from, so only forks have one. Its
``children`` are the histories of its child runs, by the paths (names) of the steps that requested them.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final

from raftoral.errors import RaftoralError, Unavailable
from raftoral.machines.send_queue import CLOSED
from raftoral.replay import history as h
from raftoral.replay.errors.failures import as_error
from raftoral_repl.output import Line

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftoral_repl.history import History
    from raftoral_repl.session import Session

CHILDREN_MAX: Final = 500
PROGRESS_EVERY: Final = 25
NOTES_MAX: Final = 5


def complete_run(session: Session) -> Iterator[Line]:
    """Fetch the open run's children and present state, before a command that needs them. Yield notes for the user.

    A fork has inherited both, and a local run, which was started in the debugger, has nothing to fetch.
    """
    run = session.opened
    if run is None or run.root.parent or run.root.is_local:
        return
    # `stop.position` counts the events before the debugger's current stop, and `times` has an entry for each event. If
    # they are equal, the user stands at the end. In a live run, a change should then apply to the run as it is now.
    if session.is_live and session.stop.position == len(run.root.times):
        # If the cluster cannot be read, go on with the events that were fetched before.
        with suppress(RaftoralError):
            if (view := session.fetch_update()) is not None:
                session.apply_update(view)
                # Move to the new end.
                session.go(len(session.trace.stops) - 1)
                yield Line(f"the run has continued; it now has {len(view.events):,} events", "note")
    yield from fetch_children(session, run.root)
    # Read what no history has, such as the present time, the unread messages and the time limit.
    session.read_state()
    # `lacks_limit` means that the time limit could not be found out. Clear it, so that the note is given only once.
    if run.lacks_limit:
        run.lacks_limit = False
        yield Line(
            "this history does not say whether the run has a time limit; forks assume none", "note"
        )


def fetch_for_breakpoints(session: Session) -> Iterator[Line]:
    """Fetch the children in which a breakpoint may stop, if some are missing."""
    if (run := session.opened) and count_unfetched(run.root):
        yield from fetch_children(session, run.root)


def fetch_children(session: Session, top: History) -> Iterator[Line]:
    """Add the descendants of a cluster's run to ``top``, and fetch the live ones again. Yield the progress."""
    run = session.run
    # Nothing can be fetched unless the run was opened from a cluster (`attached`). And a fork's children may differ
    # from the cluster's.
    if not run.attached or top.parent:
        return
    notes: list[str] = []
    yield from _fetch_descendants(session, top, notes)
    yield from (Line(each, "note") for each in notes[:NOTES_MAX])
    if len(notes) > NOTES_MAX:
        yield Line(f"and so for {len(notes) - NOTES_MAX} more children", "note")


def _fetch_descendants(session: Session, top: History, notes: list[str]) -> Iterator[Line]:
    """Fetch breadth first, and yield the progress.

    Add a note to ``notes`` for each child that is left out. A reason to stop altogether goes first, so that it is
    shown.
    """
    run = session.run
    fetched = 0
    # The user may have stepped into a child. Its `route` lists the steps that lead there, such as ["payment",
    # "refund"]. The histories along it are not replaced, since the debugger's position refers to them.
    entered = [top.at(run.route[: depth + 1]) for depth in range(len(run.route))]
    queue = _requests(top)
    # The queue grows during iteration.
    for number, (parent, request) in enumerate(queue):
        if number == CHILDREN_MAX:
            notes.insert(0, f"the limit is {CHILDREN_MAX} children; `open KEY` fetches another")
            break
        old = parent.children.get(request.path)
        # A child that was fetched before is fetched again if it is live, since it may have continued.
        needs_fetch = old is None or not (old.has_ended or old in entered)
        if needs_fetch:
            if fetched % PROGRESS_EVERY == 0:
                yield Line(f"fetching child {number + 1} of {len(queue):,}", "note")
            fetched += 1
            if not _try_fetch(session, parent, request, notes):
                break
        # Go on with this child's own children. A live unforkable child is kept outside the tree; see `_fetch`.
        if request.path in parent.children:
            queue.extend(_requests(parent.children[request.path]))
        elif request.id in run.unforkable:
            queue.extend(_requests(run.unforkable[request.id]))


def _try_fetch(
    session: Session, parent: History, request: h.ChildRequested, notes: list[str]
) -> bool:
    """Fetch a child, or add to ``notes`` why it is left out. Return False if the cluster is unavailable."""
    try:
        reason = _fetch(session, parent, request)
    except Unavailable as error:
        notes.insert(0, f"cannot fetch the children: {error}")
        return False
    except RaftoralError as error:
        # A child whose start was refused has no history, so nothing is missing.
        reason = "" if session.was_refused(parent, request.path) else str(error)
    if reason:
        notes.append(f"only the result of the child {request.id} is used: {reason}")
    return True


def count_unfetched(top: History) -> int:
    """Return how many children of a recorded run or its fork have no history in the tree."""
    tree = () if top.is_local else top.tree()
    # `child_stops` has the paths of the steps that have requested a child.
    return sum(len(each.trace.child_stops.keys() - each.children.keys()) for _, each in tree)


def _requests(parent: History) -> list[tuple[History, h.ChildRequested]]:
    """Return the requests for a run's children, first those that it still awaits."""
    requests = [each for each in parent.trace.events if isinstance(each, h.ChildRequested)]
    # `trace.waits` has the pending steps, by path.
    requests.sort(key=lambda request: request.path not in parent.trace.waits)
    return [(parent, request) for request in requests]


def _fetch(session: Session, parent: History, request: h.ChildRequested) -> str:
    """Add a child to its parent, or return why running its code would not repeat it."""
    view, old = session.sources.cluster.history(request.id), parent.children.get(request.path)
    # The child has not continued since it was last fetched.
    if old is not None and old.trace.history == view.events:
        return ""
    child = session.build_child(parent, view, descendants={})
    reason = _why_unforkable(child)
    session.run.unforkable.pop(request.id, None)
    if not reason:
        parent.children[request.path] = child
    # Keep a live child outside the tree. When the user edits the code, the debugger still checks it against this
    # child's history, as a release would.
    elif not child.has_ended:
        session.run.unforkable[request.id] = child
    return reason


def _why_unforkable(child: History) -> str:
    """Return why running a child's code again would not repeat its history; empty if it would."""
    stop_reasons = _stop_reasons(child)
    if child.trace.problem:
        refusal = "" if child.has_ended else ", so a node would not continue it on this code"
        return f"its code diverges from its history{refusal}"
    # A retry or a continue-as-new gives a run a new history, and `generation` numbers those from 0. Only the latest was
    # fetched, so the child's code cannot be run from the parent's request on.
    if child.started.generation:
        return "it was retried, or has continued as new"
    # The reason `CLOSED` means that its parent has stopped it, which a fork repeats by running the parent's code. It
    # cannot repeat any other stop, such as an operator's.
    if child.has_ended and stop_reasons - {CLOSED}:
        return "it was cancelled or terminated on its own"
    return ""


def _stop_reasons(child: History) -> set[str]:
    """Return the reasons for which a run was cancelled or terminated."""
    events = child.trace.events
    reasons = {each.reason for each in events if isinstance(each, h.CancelRequested)}
    if isinstance(end := events[-1], h.RunEnded) and end.status == "terminated":
        reasons.add(as_error(end.value).message)
    return reasons
