"""Messages for a caller that waits for a result: why it still waits, or why the run is stuck and how to go on.

The caller is often a script that holds the only node. Once the script has ended, a command such as `raftoral resolve`
finds no node. So the messages advise calls in Python, which the script can make at its next start.

A *parked* run is stuck until its code is fixed or a node can continue it. A *held* step has failed, and waits for an
operator's *verdict*. ``RunView.standing`` lists the steps that a run is waiting for.
"""

from __future__ import annotations

import json
import shlex
from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.errors import RunHeld, RunParked
from raftoral.interface import explanations
from raftoral.interface.explanations import duration_text
from raftoral.replay.display.notation import PYTHON

if TYPE_CHECKING:
    from raftoral.interface.views import HoldView, RunView, StandingView

LONG_SLEEP_MS: Final = 60_000
# The kinds of step with which a run is at work: an activity, a child, and a request to another run.
_BUSY: Final = ("compute", "call", "ask")


class Reason(NamedTuple):
    """Why a run does not end yet. ``text`` quotes none of the run's data, so it may be logged.

    ``subject``, such as ``("order", "signal", "paid")``, is equal for runs that wait for the same thing. The caller
    logs each subject only once.
    """

    subject: tuple[str, str, str]
    text: str


def _call(method: str, *arguments: str, last: str = "") -> str:
    """Format a call such as ``node.resume("o-1")``. ``arguments`` are quoted, and ``last`` is appended as it is."""
    texts = [json.dumps(each, ensure_ascii=False) for each in arguments]
    return f"`node.{method}({', '.join(filter(None, [*texts, last]))})`"


def why_waiting(run: RunView, now: int) -> Reason | None:
    """Say what a run waits for, if that is not just its own work or a short sleep. ``now`` is in milliseconds."""
    if run.status == "parked":
        text = f"is parked until its cause is fixed; `raftoral show {shlex.quote(run.id)}` says why"
        return Reason((run.name, "parked", ""), text)
    # A run is also "paused" while it waits for its `queue`, for its `turn` to continue after a held step, or for its
    # `delayed` start. No resume is needed then.
    if run.status == "paused" and not (run.queue or run.turn or run.delayed):
        return Reason((run.name, "paused", ""), f"is paused until {_call('resume', run.id)}")
    # A pending step with an error is being retried, unless it is held.
    if step := next((each for each in run.standing if each.error and not each.held), None):
        return Reason((run.name, "retry", step.name), _retry_text(step, now))
    if attempt := next((each for each in run.attempts if each.waits_for == "worker"), None):
        text = (
            f"waits for a worker that has the activity {attempt.activity} ({attempt.wait_reason})"
        )
        return Reason((run.name, "worker", attempt.activity), text)
    if any(each.kind in _BUSY for each in run.standing):
        return None
    for step in run.standing:
        if sender := _sender(run, step):
            # When the wait times out, by its own limit or by the timer of a race around it; 0 if it has neither.
            due = explanations.due_of(step, run.standing, PYTHON)
            if due:
                limit = f" for another {duration_text(due - now)}"
            else:  # Another branch's timer may or may not end the wait.
                limit = "" if any(each.due for each in run.standing) else " without a time limit"
            text = f"waits for the {step.kind} `{step.name or step.path}`{limit}. Another thread or process must call "
            return Reason((run.name, step.kind, step.name), text + sender)
    due = min((each.due for each in run.standing if each.kind == "sleep"), default=0)
    if due - now > LONG_SLEEP_MS:
        text = f"sleeps for another {duration_text(due - now)}. In a test, `raftoral.testing.run` skips that time"
        return Reason((run.name, "sleep", ""), text)
    return None


def _retry_text(step: StandingView, now: int) -> str:
    """Describe a step that is being retried. ``step.of`` is its maximum number of attempts, or 0."""
    when = f"starts in {duration_text(step.due - now)}" if step.due > now else "has started"
    if step.of:
        attempt = f"Attempt {step.attempt:,} of at most {step.of:,} {when}"
    else:
        attempt = f"Attempt {step.attempt:,} {when}, and the step is retried for up to a day"
    return (
        f"waits for step `{step.path}` ({step.name}), which has failed with {step.error}. {attempt}"
    )


def _sender(run: RunView, step: StandingView) -> str:
    """Return the call that ends a wait for a message; empty for any other step."""
    match step.kind:
        case "signal" if run.subscriptions:
            return "`node.publish` or `node.signal`"
        case "signal" | "update":
            return _call(step.kind, run.id, step.name, last="payload")
        case "approval":
            return "`node.decide`, with an id from `node.approvals()`"
        case "callback":
            return "`node.complete_callback`, with the token"
        case _:
            return ""


def parked_error(run: RunView) -> RunParked:
    """Return the error for a parked run, with its cause and the way on."""
    if run.park_code == "bug":
        then = (
            "Correct the code and start the program again, or for `.rwf` use `raftoral amend FILE`. The run then "
            f"continues, and a call with `id={json.dumps(run.id, ensure_ascii=False)}` gets its result. "
            f"To give it up, call {_call('cancel', run.id)}"
        )
    else:
        # The advice for a parked run does not depend on the current time, so 0 will do.
        then = explanations.why(run, 0).then
    reason = "\n".join(filter(None, [run.reason, then]))
    return RunParked(f"run {run.id} is parked").quoting(reason)


def held_error(run: RunView, holder: RunView) -> RunHeld:
    """Return the error for a held run. ``holder`` has the held step: the run itself, or a descendant."""
    hold = next((each for each in holder.holds if not each.ended), None)
    if hold is None:
        # No step is still open for a verdict. Either the step has ended, as by a cancellation, and an operator must say
        # whether it has done its work. Or the descendant's view could not be read, and `holder` lacks the step.
        text = explanations.held_text(run)
        if not holder.holds:
            return RunHeld(text)
        path = holder.holds[0].path
        fail = _call("resolve", holder.id, path, "fail")
        return RunHeld(f"{text}. If that step was not done, {fail} says so")
    where = "" if holder.id == run.id else f"it awaits the held run {holder.id}, whose "
    error = RunHeld(f"run {run.id} needs an operator: {where}{explanations.hold_text(hold)}")
    message = next((each.message for each in holder.standing if each.path == hold.path), "")
    cause = next((each.hold_cause for each in holder.attempts if each.path == hold.path), "")
    lines = [
        message or "(no message)",
        *([f"It is held because {cause}."] if cause else []),
        "Starting the program again does not repeat the step. Make one of these calls once, and then wait again:",
        *(f"- {each}" for each in _verdicts(holder, hold)),
        f"`raftoral show {shlex.quote(holder.id)}` has the details.",
    ]
    return error.quoting("\n".join(lines))


def _verdicts(run: RunView, hold: HoldView) -> list[str]:
    """Return the calls that resolve a held step, each with the case in which it is right."""

    def resolve(verdict: str, last: str = "") -> str:
        return _call("resolve", run.id, hold.path, verdict, last=last)

    condition = "if repeating the step is safe" if hold.in_doubt else "once the cause is fixed"
    done = f"if it was done: {resolve('done', 'result=...')} continues with that result"
    return [
        f"{condition}: {resolve('again')} attempts it again",
        *([done] if explanations.takes_result(run, hold) else []),
        f"if it was not done: {resolve('fail')} raises the error in the workflow",
    ]
