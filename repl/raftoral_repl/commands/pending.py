"""Finds the pending step that a debugger command means, and lets `mock NAME real` run real code for it.

A user types ``answer charge result = 1``, and `charge` is pending in a child of the open run. They should not have to
go there first, so the name is looked for in the whole tree of runs, in the current one first. `resolve` needs a *held*
step, which has failed and waits for an operator's decision, the *verdict*. `mock` may name a step that is yet to come.

A step's *route* is the step paths from the top-level run to its own run, and a position is a number of that run's
events. A *wait* is the replay's record of a pending step: a `ComputeWait` for an activity, a `ChildWait` for a child,
an `AskWait` for a request to another run. A *fork* is an in-memory copy of a history with a change applied.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftoral.errors import UsageError
from raftoral.replay import history as h
from raftoral.replay.keys import VERDICT as VERDICT_SUFFIX
from raftoral.replay.keys import without_decision
from raftoral.replay.waits import (
    AskWait,
    ChildWait,
    ComputeWait,
    VerdictWait,
)
from raftoral_repl.breakpoints import did_you_mean
from raftoral_repl.commands.calling import activity_function
from raftoral_repl.commands.forking import (
    apply_and_report,
    divergence_advice,
    end_position,
    pending_nearest_first,
)
from raftoral_repl.output import Line

if TYPE_CHECKING:
    from raftoral_repl.commands.table import Output
    from raftoral_repl.hints import PendingStep
    from raftoral_repl.history import Route
    from raftoral_repl.languages.base import Code
    from raftoral_repl.session import Session


_NEWEST_VERSION: Final = 0
"""The version with which `Session.find_workflow` finds the newest one."""


def _is_named(route: Route, path: str, name: str) -> bool:
    """Return whether ``name`` is the end of a step's full path in the tree of runs, as "b/c" is of "/a/b/c"."""
    return "/".join(("", *route, path)).endswith(f"/{name}")


def matching_steps(session: Session, name: str | None) -> list[PendingStep]:
    """Return the pending steps that can be given a result, filtered by step name or path suffix if given."""
    steps = pending_nearest_first(session)
    if not name:
        return [each for each in steps if each.needs_result]
    # By name, the user can also override a child or a request (`AskWait`) whose outcome the fork would compute.
    answerable = (
        each for each in steps if each.needs_result or isinstance(each.wait, ChildWait | AskWait)
    )
    # `name` is the activity or workflow that the step calls, or else the end of its path.
    # An approval waits at a path below its own, and `without_decision` removes that suffix.
    return [
        each
        for each in answerable
        if each.history.trace.code.callee_name(name) == each.name
        or _is_named(each.route, without_decision(each.wait.path), name)
    ]


def select_step(session: Session, name: str | None) -> PendingStep:
    """Return the first pending step that matches ``name``. Raises `UsageError` if there is none."""
    steps = matching_steps(session, name)
    if not steps and session.trace.diverges:
        raise UsageError(divergence_advice(session, session.trace))
    if not steps:
        paths = (
            ", ".join(without_decision(each.wait.path) for each in matching_steps(session, None))
            or "none"
        )
        raise UsageError(
            f"no such step is pending at the end of this history (pending: {paths}); "
            "`edit` changes an earlier result"
        )
    return steps[0]


def hold_to_resolve(session: Session, key: str | None) -> tuple[Route, int, str]:
    """Return the route, position and path of a step that is held, or else of its latest verdict."""
    # Suppose that `charge` has timed out, and the code's next step could do the same work. The run then waits for a
    # verdict on whether `charge` has worked (`VerdictWait`). `matching_steps` does not list such ended steps.
    ended = [
        each
        for each in pending_nearest_first(session)
        if isinstance(each.wait, VerdictWait)
        and (not key or _is_named(each.route, each.wait.step, key))
    ]
    for step in (*matching_steps(session, key), *ended):
        if isinstance(step.wait, ComputeWait | VerdictWait) and step.wait.is_held:
            return *end_position(step), step.wait.path
    return _latest_verdict(session, key)


def _latest_verdict(session: Session, key: str | None) -> tuple[Route, int, str]:
    """Return the route, position and path of the latest recorded verdict on the step ``key``, or on any step."""
    # The time comes first in each tuple, so that `max` finds the latest.
    verdicts = [
        (history.times[number], route, number, event.path)
        for route, history in session.run.root.tree()
        for number, event in enumerate(history.trace.events)
        if isinstance(event, h.StepResolved)
        # A verdict on the step `charge` may be recorded at the path `charge#verdict`.
        and (not key or _is_named(route, event.path.removesuffix(VERDICT_SUFFIX), key))
    ]
    if not verdicts:
        raise UsageError("no such step is or was held; `answer` gives a pending step a result")
    _time, latest_route, position, path = max(verdicts)
    return latest_route, position, path


def mock_real(session: Session, name: str) -> Output:
    """Handle `mock NAME real`: let a child run its own code, or ask whether to call an activity from now on."""
    if not _can_run(session, name):
        # The name is that of a child whose code the session lacks, or else it is taken for an activity's.
        if any(isinstance(each.wait, ChildWait) for each in matching_steps(session, name)):
            raise UsageError(_missing_child(name))
        return _confirm_all_calls(session, name)
    # It names a child that can run. If no step is pending, a fork has nothing to continue. So only remove the mock, for
    # the next run that the command `new` starts.
    if not pending_nearest_first(session):
        root = session.run.root
        root.mocks = {key: mock for key, mock in root.mocks.items() if key != name}
        return iter([f"the run has ended; `new` repeats it with the code of {name}"])
    # Otherwise fork at the pending step, and let the child run its own code from there on.
    where, change = pending_position(session), f"mock {name} real"
    return apply_and_report(session, *where, change, lambda builder: builder.run_imported(name))


def _can_run(session: Session, name: str) -> bool:
    """Return whether a name is that of a child whose code the session has."""
    if any(name in code.importable() for code in session.codes()):
        return True
    # A task is both a workflow and an activity. Its code has real side effects, so it counts as an activity.
    is_child = name not in session.sources.registry.activities
    return is_child and session.find_workflow(name, _NEWEST_VERSION) is not None


def _missing_child(name: str) -> str:
    """Explain why a child cannot run its code."""
    return (
        f"the session lacks the code of the child {name}; name it under [tool.raftoral] in "
        "pyproject.toml, or for Python with --app"
    )


def pending_position(session: Session) -> tuple[Route, int]:
    """Return the route and end position of the first run with a pending step, or else of this run."""
    return next(
        map(end_position, pending_nearest_first(session)),
        (session.run.route, len(session.trace.events)),
    )


def caller_of(session: Session, name: str) -> Code:
    """Return a workflow that can call ``name``, an activity or child that no pending step is calling."""
    known: list[str] = []
    for code in session.codes():
        if name in (names := code.mockable()):
            return code
        known += names
    raise UsageError(
        f"the code calls no activity or workflow `{name}`{did_you_mean(name, known)}"
        if name
        else "no activity is pending; name the activity to mock"
    )


def _confirm_all_calls(session: Session, name: str) -> Output:
    """Prompt for `yes`, after which every call of the activity ``name`` runs for real."""
    waits = [
        each.wait for each in matching_steps(session, name) if isinstance(each.wait, ComputeWait)
    ]
    # Both branches raise now if the function is missing, and not after the confirmation.
    if waits:
        activity_function(session, waits[0])
        name = waits[0].effect.call.activity
    else:
        session.sources.activity(name)
    where = pending_position(session)

    def confirmed() -> Output:
        session.allowed_activities.add(name)
        return apply_and_report(
            session, *where, f"mock {name} real", lambda builder: builder.mocks.pop(name, None)
        )

    session.pending_action = confirmed
    yield Line(
        f"every call of {name} will have its real side effects; type `yes` to confirm", "note"
    )
