"""Applies a debugger command's change to a history, and decides where the user stands afterwards.

A user goes back to event 4 of a recorded order, and types `cancel`. The recorded history must not change, so this makes
a *fork*: an in-memory copy of its first events, with the change applied. A later change at the end of that fork only
extends it. So does one at the end of a *local run*, which was started in the debugger.

A change is located by a *route* (the step paths from the top-level run to a child run) and a ``cut`` (the number of
that run's events to keep). A *generation* is one history of a run id; `NEXT` in a route leads to the next one, as after
continue-as-new.

``session.run`` is the open run. Its ``root`` is the selected top-level history, ``root.at(route)`` is a history below
that, ``current`` is the one that the user is in, and ``newest`` is a history's latest generation. ``times`` has one
entry for each event, so ``len(times)`` is the cut at the end of a history.

A history's ``trace`` is its replay, which *diverges* where the code does something else than was recorded. Its *stops*
are the points at which the user can stand, and a stop's ``position`` is the number of events before it.
"""

from __future__ import annotations

from contextlib import closing
from typing import TYPE_CHECKING

from raftoral.errors import UsageError
from raftoral.replay import history as h
from raftoral.replay.waits import ComputeWait
from raftoral_repl import output
from raftoral_repl.commands.calling import call_activity
from raftoral_repl.forks.builder import ForkBuilder
from raftoral_repl.forks.fork_run import FAILURES_MAX
from raftoral_repl.hints import PendingStep, pending_steps
from raftoral_repl.history import NEXT, History, strip_restarts
from raftoral_repl.output import Line

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral_repl.commands.table import Output
    from raftoral_repl.history import History, Outcome, Route
    from raftoral_repl.session import Session
    from raftoral_repl.trace import Trace


def _apply_change(
    session: Session,
    route: Route,
    cut: int,
    change: str,
    action: Callable[[ForkBuilder], object],
    *,
    restarts: bool = False,
    runs_on: bool = True,
    base: History | None = None,
) -> bool:
    """Apply a change to the run at ``route`` after ``cut`` events, and switch to the resulting history.

    A change at the end of a fork or a local run extends that history. Returns whether a new fork was created.

    ``action`` performs the change on the builder, and ``change`` is the command's text, which `forks` displays.
    With ``restarts``, the change may follow the end of a completed run, or continue-as-new. Without ``runs_on``, the
    run stops directly after the change. With a ``base``, the fork continues that instead of the current history.
    """
    run, old = session.run, session.run.root
    trace = old.at(route).trace
    _check_can_change(session, old.at(route), cut, restarts=restarts)
    change = " ".join(change.split())
    with closing(ForkBuilder(base or old, cut, route, **session.lookups)) as builder:
        action(builder)
        new = (builder.finish if runs_on else builder.history)(run.next_name, change)
    new.parent = old
    # Only a fork, which has a parent, or a local run grows in place. The recorded history never changes.
    extends = not base and cut == len(trace.events) and (old.parent is not None or old.is_local)
    if extends:
        new.name, new.parent = old.name, old.parent
        new.change = f"{old.change}; {change}" if old.parent else old.change
        vars(old).update(vars(new))  # Update in place: marks and other forks refer to it.
        new = old
    # In a local run, the user works at the end. In a fork of a recorded run, stay at the change, to step on from there.
    if new.is_local:
        go_to_end(session, new, run.route if extends else route)
    else:
        _go_to_cut(session, new, route, cut)
        # Keep the command's name, such as "edit", until the user moves; see `follows_change`.
        session.last_change = change.partition(" ")[0]
    return not extends


def _check_can_change(session: Session, target: History, cut: int, *, restarts: bool) -> None:
    """Raise `UsageError` unless a run can go on after its first ``cut`` events."""
    trace = target.trace
    # The debugger has given up on this replay, as for an endless loop.
    if trace.problem and not trace.diverges:
        raise UsageError(f"cannot fork this run: {trace.problem[0]}")
    # The replay has diverged before the cut, so the code cannot get there.
    if cut > trace.stops[-1].position:
        raise UsageError(divergence_advice(session, trace))
    may_restart = target.has_completed or target.has_continued
    # Nothing can follow the last event of a generation, except the start of the next one, if that does not exist yet.
    starts_next_generation = restarts and may_restart and NEXT not in target.children
    if isinstance(trace.events[cut - 1], h.GenerationEnd) and not starts_next_generation:
        raise UsageError("the run has already ended; go back to an earlier event to fork it")


def _go_to_cut(session: Session, top: History, route: Route, cut: int) -> None:
    """Go to the stop of the first event after the cut, or to the last stop if there is no such event."""
    trace = dict(top.tree()).get(route, top).trace
    has_later_event = cut < len(trace.event_stops)
    session.switch(top, trace.event_stops[cut] if has_later_event else len(trace.stops) - 1, route)


def divergence_advice(session: Session, trace: Trace) -> str:
    """Explain that a change lies beyond a divergence, and how to proceed."""
    at, draft = trace.stops[-1].position, session.sources.draft
    # The hash of the code. If the file being edited has this code, `reload` can continue past the divergence.
    meaning = session.run.root.trace.code.definition.meaning_hash
    if draft and any(code.definition.meaning_hash == meaning for code in draft.codes):
        advice = "type `reload` to continue on it in a fork"
    else:
        advice = f"only earlier events can be changed (`goto {at}` goes to the divergence)"
    return f"the new code differs from the history at event {at}; {advice}"


def go_to_end(session: Session, top: History, route: Route = ()) -> None:
    """Go to the end of the run at ``route``, in its latest generation. If that run has finished, use its parent."""
    tree = dict(top.tree())
    while route and (route not in tree or tree[route].newest.has_ended):
        route = route[:-1]
    route = top.newest_route(route)
    session.switch(top, len(tree[route].trace.stops) - 1, route)


def continue_as_new(session: Session, command_name: str) -> Output:
    """Start the next generation of a recorded run or its fork, if a command is about to act on it."""
    # The dispatcher calls this before the command itself. It acts only if the history ends with continue-as-new.
    run = session.opened
    if run is None or run.root.is_local or not run.root.newest.has_continued:
        return
    route, cut = run.root.newest_route(), len(run.root.newest.times)
    # `answer` and `real` need a pending step, so the next generation must run up to its first one. `mock` always starts
    # that generation too. Any other command does so only if it applies at the end of the history: the user stands
    # there, or has not moved since the last change.
    needs_step = command_name in ("answer", "real")
    if (
        needs_step
        or command_name == "mock"
        or (run.route, session.stop.position) == (route, cut)
        or follows_change(session, is_message=command_name in ("signal", "update", "publish"))
    ):
        start = ForkBuilder.continue_as_new
        _apply_change(session, route, cut, "(restart)", start, restarts=True, runs_on=needs_step)
        go_to_end(session, run.root)
        session.last_change = NEXT
        yield Line(f"the fork continues in generation {run.current.started.generation}", "note")


def apply_and_report(
    session: Session,
    route: Route,
    cut: int,
    change: str,
    action: Callable[[ForkBuilder], object],
    *,
    restarts: bool = False,
    base: History | None = None,
) -> Output:
    """Call `_apply_change`, run the activities allowed by `mock ... real`, and describe the result."""
    is_new = _apply_change(session, route, cut, change, action, restarts=restarts, base=base)
    yield from call_allowed_activities(session)
    top = session.run.root
    yield from output.describe_unknown(session)
    if top.is_local:
        if is_new:
            yield f"created {top.name}, because this changes earlier events"
        yield from output.describe_stop(session)
    else:
        child = "/".join(strip_restarts(session.run.route))
        whose = f"the child {child} of {top.name}" if child else top.name
        yield f"{whose} has {len(session.run.current.times)} events; you are at event {cut}"
        yield from output.describe_ending(top)


def change_point(session: Session, *, is_message: bool = False) -> tuple[Route, int]:
    """Return the route and position at which a change applies.

    This is the current position, unless the user is at the end of a finished run and another run of the tree is
    still waiting. Then it is the end of that run.

    After a change, the user stands at the changed event, but the printed hints describe the fork's end. So a second
    change applies at the end too. The exception is a message after an `edit`: it is sent from the current position, and
    the edited result still applies.
    """
    run, cut = session.run, session.stop.position
    is_after_change = follows_change(session, is_message=is_message)
    end = run.root.newest_route(run.route)
    if is_after_change and not run.root.at(end).has_ended:
        return end, run.root.at(end).trace.stops[-1].position
    if is_after_change or (cut == len(run.current.times) and run.current.has_ended):
        for step in pending_nearest_first(session):
            return step.route, len(step.history.times)
    # `now` is set if the run was read live from a cluster. Nothing is pending here, but the change still goes to the
    # end, since an earlier position would undo the previous change.
    if is_after_change and run.root.now:
        return end, len(run.root.at(end).times)
    return run.route, cut


def follows_change(session: Session, *, is_message: bool) -> bool:
    """Return whether the user has not moved since the last change. For a message, an `edit` does not count."""
    # `last_change` is the name of the command that made the change, and is empty once the user has moved.
    if is_message and session.last_change == "edit":
        return False
    return session.last_change != ""


def pending_nearest_first(session: Session) -> list[PendingStep]:
    """Return the pending steps of the whole tree, those of the current run and its children first."""
    run = session.run
    return sorted(
        pending_steps(run.root), key=lambda step: step.route[: len(run.route)] != run.route
    )


def result_action(step: PendingStep, outcome: Outcome) -> Callable[[ForkBuilder], None]:
    """Return a change to a fork that resolves ``step`` with ``outcome``."""
    # The builder has a replay of its own, so look the wait up there. With `once`, an error fails only one attempt.
    path = step.wait.path
    return lambda builder: builder.run.resolve(builder.run.replay.waits[path], outcome, once=True)


def end_position(step: PendingStep) -> tuple[Route, int]:
    """Return the route and cut for a change at the end of the step's run."""
    return step.route, step.history.trace.stops[-1].position


def call_allowed_activities(session: Session) -> Output:
    """Call the pending activities that `mock ... real` has allowed."""

    def is_allowed(step: PendingStep) -> bool:
        return (
            isinstance(step.wait, ComputeWait)
            and step.name in session.allowed_activities
            # A step that keeps failing is left pending, or the loop below might never end.
            and step.wait.attempt <= FAILURES_MAX
            # A paused or delayed run starts no steps.
            and not step.history.controls.is_stopped
        )

    while step := next(filter(is_allowed, pending_nearest_first(session)), None):
        outcome = yield from call_activity(session, step)
        _apply_change(
            session, *end_position(step), f"real {step.wait.path}", result_action(step, outcome)
        )
