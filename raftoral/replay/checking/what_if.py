"""Finds what other code would have decided in one finished run.

A release halves the fee for charities. A replay of a charity's run stops at the first changed value, and says only
that the code is incompatible. Trying the release on a share of new runs would show nothing, since no run fails. But the
author wants to know which runs would have paid another amount, and how much.

So the code runs on past each difference, and every step gets its recorded result, even if its arguments have changed
(`raftoral.replay.checking.steps`). What follows the first difference is therefore a supposition. A step without a
recorded result ends the comparison, and the run is then never counted as the same.

Both sides are lists of `Step`: ``old`` from the history, and ``new`` from the code. A step's ``path`` is its name in
the run, such as ``pages[7]/fetch``. Its ``name`` is the pair of that path and the number of earlier steps with the same
path, and identifies it on both sides. ``text`` displays it. Its ``kind`` is a word such as ``compute`` for an activity,
``ask`` for a request to another run, or ``receive`` for a signal. The run's end is a step too, with the path `END`.

A `Difference` names its *place* by the step and a suffix, as in ``pay.amount`` or ``pay activity``.

`what_if` compares the steps' values, their order, and the responses to updates. `_Limits` compares their time limits.
`raftoral.testing.preview` sums the results up over many runs.
"""

from __future__ import annotations

import re
from enum import StrEnum
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftoral.codec import exact_digest, unpack_trusted
from raftoral.replay.checking.steps import (
    CLOSED,
    END,
    WAIT,
    ChildCall,
    Limit,
    Step,
    branches_of,
    recorded_steps,
    steps_by_branch,
    yielded_steps,
)
from raftoral.replay.checking.unrecorded import unrecorded_part
from raftoral.replay.history import CallbackOpened, RunStarted, TimerStarted, decode
from raftoral.values import instant_of, span_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from raftoral.ids import RunId
    from raftoral.replay.checking.steps import Respond, Yielded
    from raftoral.replay.effects import Invocation
    from raftoral.replay.history import Event
    from raftoral.replay.scheduler import Begin

    type Parameters = Callable[[Invocation], Sequence[str]]
    """Returns the names of an activity's positional parameters, as far as they are known."""

SETTLING_MS: Final = 2_000
"""The tolerance with which a timer's length is estimated from a history.

A history has the timer's due time, and when its event was committed. The timer may have started this much earlier.
"""

_INDEX: Final = re.compile(r"\[[^\]]*\]")
"""Matches the index in a path such as ``pages[7]/fetch``."""
_TIMED: Final = ("sleep", "receive", "callback", "compute")
"""The kinds of step that can have a time limit."""
_OPTIONS: Final = {"within": "timeout", "heartbeat": "heartbeat", "policy": "retry", "token": "key"}
"""The options of a step that no history records, each with the word by which a report names it."""


class Outcome(StrEnum):
    """What the code would have done in a run."""

    SAME = "same"
    DIFFERS = "differs"
    PARKS = "parks"
    """The code would have stopped at a bug, and so blocked the run."""
    UNKNOWN = "unknown"
    """The history cannot tell, from some step on."""


class Absent:
    """The side of a `Difference` that has no value to show."""


class Difference(NamedTuple):
    """One changed value or step, at the source ``line``.

    ``what`` describes it, as in ``pay.amount``. It has no indexes, so that a report can count the same change in all
    items of a list or a loop together. ``position`` is the index of the first recorded event that is concerned.
    ``is_limit`` marks a changed time limit or option.
    """

    line: str
    what: str
    position: int
    old: Any = Absent
    new: Any = Absent
    is_limit: bool = False


class WhatIf(NamedTuple):
    """The result for one run. ``reason`` says why it parks, or is unknown."""

    outcome: Outcome
    differences: list[Difference]
    reason: str = ""


class Past(NamedTuple):
    """A history, with the time of each event. ``own`` starts the code that has made it, if that is still known."""

    run_id: RunId
    history: Sequence[bytes]
    times: Sequence[int]
    own: Begin | None = None


def what_if(past: Past, begin: Begin, parameters: Parameters, respond: Respond) -> WhatIf:
    """Compare a finished run with what the code that ``begin`` starts would have done. No activity is called.

    ``respond`` calls the new handler of an update, a message whose sender has waited for a response.
    """
    events = [*map(decode, past.history)]
    old = {step.name: step for step in recorded_steps(events)}
    # Run the new code on the recorded results. `now.steps` is what it has yielded.
    now = yielded_steps(past.run_id, begin, past.history, respond, is_exact=True)
    limits = _Limits(past, events)
    found: list[Difference] = []
    # A new step has no event, so it is reported just after the last step that has one.
    position = 0
    for step in now.steps:
        if (before := old.get(step.name)) is None:
            # `CLOSED` is the end of a group of branches, which is no step of the author's.
            if step.kind != CLOSED:
                what = f"{_name(step)} is a new step"
                found.append(Difference(step.line, what, position + 1, new=step.text))
            continue
        position = before.position
        found += _changed_values(before, step, parameters)
        found += limits.compare(before, step)
    found += _moved(old, now.steps)
    found += _changed_responses(events, now)
    # A bug has stopped the new code. `bugs` has one for each parallel branch that was stopped, and the first is
    # reported.
    if now.bugs:
        description, _error = next(iter(now.bugs.values()))
        return WhatIf(Outcome.PARKS, found, description)
    # The code did not get to its end, and `stop` says why.
    if not now.ended:
        return WhatIf(Outcome.UNKNOWN, found, now.stop)
    # The code has reached its end, so a recorded step that it has not yielded is really gone.
    taken = {step.name for step in now.steps}
    dropped = (step for name, step in old.items() if name not in taken and step.kind != CLOSED)
    found += (
        Difference(line="", what=f"{_name(each)} is no longer taken", position=each.position)
        for each in dropped
    )
    # Nothing differs, but a time limit or an argument could not be compared. So the run cannot be counted as the same.
    if not found and (why := limits.why_unknown or _why_unknown(now.steps, past.history)):
        return WhatIf(Outcome.UNKNOWN, found, why)
    return WhatIf(Outcome.DIFFERS if found else Outcome.SAME, found)


def _why_unknown(steps: Sequence[Step], history: Sequence[bytes]) -> str:
    """Return why the history cannot show that one of the activities has got the same arguments, or ""."""
    for step in steps:
        if step.call and (part := unrecorded_part(step.call, history)):
            return f"{step.line}: the history does not record {part} in the call of {_name(step)}"
    return ""


def _name(step: Step) -> str:
    """Return how a report names a step: by its path without indexes."""
    return "result" if step.path == END else _INDEX.sub("[]", step.path)


def _changed_responses(events: Sequence[Any], now: Yielded) -> Iterator[Difference]:
    """Yield the changes in what the senders of updates have got. Of a refusal, only the error's name counts."""
    steps = {step.path: step for step in now.steps}
    for position, new in now.responses:
        step, old = steps[new.path], events[position]
        for field, was, is_now in _leaves(_response(old), _response(new), " response"):
            yield Difference(step.line, _name(step) + field, position, was, is_now)


def _response(event: Any) -> Any:
    """Return the response in an `UpdateAnswered`. That of a refusal is a stored failure, which starts with its name."""
    return event.answer if event.ok else f"refused: {event.answer[0]}"


def _changed_values(old: Step, new: Step, parameters: Parameters) -> Iterator[Difference]:
    """Yield the differences between a recorded step and the code's step with the same name."""
    # A sleep and a wait for a signal with a timeout both start a timer. If the history has only that timer, the
    # recorded step has the kind `WAIT`, which matches any kind.
    if old.kind not in (new.kind, WAIT):
        yield Difference(new.line, _name(new), old.position, old.text, new.text)
    # `arguments` is None if the history does not show them, as for an activity that has only failed attempts.
    elif old.arguments is not None:
        for field, was, now in _changed_fields(old, new, parameters(new.call) if new.call else ()):
            yield Difference(new.line, _name(new) + field, old.position, was, now)


def _changed_fields(old: Step, new: Step, names: Sequence[str]) -> Iterator[tuple[str, Any, Any]]:
    """Yield the place, the old value and the new value of each change in what two steps of one kind send."""
    was, now = old.arguments, new.arguments
    if isinstance(was, ChildCall):
        # A child's version is not compared, since a new number is no decision of the code. `close` says what happens to
        # the child when its parent ends.
        yield from _leaves(was.name, now.name, " workflow")
        yield from _leaves(was.close, now.close, " on close")
        yield from _leaves(not was.detached, not now.detached, " is awaited")
        yield from _arguments(was.input, now.input)
    elif old.path == END:
        # An end has a status and a value. A continue-as-new has the status "restart", and the next input as its value.
        old_status, old_value, *_ = was
        new_status, new_value, *_ = now
        if old_status != new_status:
            yield "", old.text, new.text
        else:
            yield from _leaves(old_value, new_value, "")
    elif old.kind in ("compute", "ask"):
        if was != now:
            yield from _changed_call(unpack_trusted(was), unpack_trusted(now), names)
    else:
        # For a group of parallel branches, the arguments are the number of branches.
        yield from _leaves(was, now, " branches" if old.kind == "branches" else "")


def _changed_call(old: Any, new: Any, names: Sequence[str]) -> Iterator[tuple[str, Any, Any]]:
    """Like `_changed_fields`, for two unpacked calls. ``names`` are those of the positional parameters."""
    # A recorded call is `[activity, args, kwargs]`, or `[activity, digest, size]` if its arguments are long.
    old_activity, old_args, old_kwargs = old
    new_activity, new_args, new_kwargs = new
    if str(old_activity) != str(new_activity):
        yield " activity", str(old_activity), str(new_activity)
    # A digest, which is a string, shows that the arguments differ, but not where.
    elif isinstance(old_args, str) or isinstance(new_args, str):
        yield " has other arguments", Absent, Absent
    else:
        found = [*_arguments(old_args, new_args, names), *_arguments(old_kwargs, new_kwargs)]
        # The calls differ, so report that even if no argument does. The change may be in a field that has its default
        # value: a recorded call omits those, and keeps only a digest that covers them.
        yield from found or [(" has other arguments", Absent, Absent)]


def _arguments(old: Any, new: Any, names: Sequence[str] = ()) -> Iterator[tuple[str, Any, Any]]:
    """Like `_leaves`, but name the items of a list of arguments by their parameters, ``names``, or by their numbers."""
    if not (isinstance(old, list) and isinstance(new, list) and len(old) == len(new)):
        yield from _leaves(old, new, "")
        return
    for at, (was, now) in enumerate(zip(old, new, strict=True)):
        yield from _leaves(was, now, f".{names[at]}" if at < len(names) else f" argument {at + 1}")


def _leaves(old: Any, new: Any, at: str) -> Iterator[tuple[str, Any, Any]]:
    """Yield the place, the old value and the new value of each innermost difference between two values."""
    if exact_digest(old) == exact_digest(new):
        return
    if isinstance(old, dict) and isinstance(new, dict) and old.keys() == new.keys():
        inner = [each for key in old for each in _leaves(old[key], new[key], f"{at}.{key}")]
    elif isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        inner = [each for pair in zip(old, new, strict=True) for each in _leaves(*pair, f"{at}[]")]
    else:
        inner = []
    # If no part is to blame, as when the lists have different lengths, report the whole value.
    yield from inner or [(at, old, new)]


def _moved(old: dict[tuple[str, int], Step], new: list[Step]) -> Iterator[Difference]:
    """Yield the first step of each branch that the new code takes too early.

    If the history has `charge` and then `ship`, and the code ships first, that is `ship`. Steps of different parallel
    branches have no fixed order, so each branch is compared on its own.
    """
    common = [step for step in new if step.name in old and step.kind != CLOSED]
    for steps in steps_by_branch(common, branches_of(new)).values():
        positions = [old[step.name].position for step in steps]
        for step, position, expected in zip(steps, positions, sorted(positions), strict=True):
            if position != expected:
                yield Difference(step.line, f"{_name(step)} comes earlier", expected)
                break


class _Limits:
    """Compares the sleeps, timeouts and deadlines of one run, which are not among a step's ``arguments``.

    The old limits are exact if the run's *own* code, which has made the history, can still be replayed. Otherwise they
    are derived from the times at which the recorded timers were due.
    """

    def __init__(self, past: Past, events: Sequence[Event]) -> None:
        self._past = past
        # By path: the position of the event that has started each step's timer, and that of the step's last event.
        self._timers: dict[str, int] = {}
        self._last: dict[str, int] = {}
        self._events = events
        for position, event in enumerate(events):
            if isinstance(event, TimerStarted | CallbackOpened) and event.due:
                self._timers.setdefault(event.path, position)
            self._last[getattr(event, "path", END)] = position
        # The cache of `_own_steps`.
        self._own: dict[tuple[str, int], Step] | None = None
        self.why_unknown = ""
        """Why one of the limits cannot be compared."""

    def compare(self, old: Step, new: Step) -> Iterator[Difference]:
        """Yield the change of a step's time limit, if any, and those of its other options."""
        if new.kind not in _TIMED:
            return
        # The same step as the run's original code yields it. Only that code shows the options.
        own = self._own_steps().get(old.name)
        if own is not None:
            yield from _changed_options(own, new, old.position)
        # Neither side has a limit.
        if new.limit is None and old.path not in self._timers:
            return
        was = own.limit if own else self._recorded(old, new)
        if was != new.limit:
            what = _name(new) if new.kind == "sleep" else f"{_name(new)} time limit"
            yield Difference(
                new.line, what, old.position, _shown(was), _shown(new.limit), is_limit=True
            )

    def _own_steps(self) -> dict[tuple[str, int], Step]:
        """Return the steps of the run's own code, which show its exact limits; none if that code is unknown."""
        if self._own is None:
            run_id, history, _, own = self._past
            steps = yielded_steps(run_id, own, history).steps if own else ()
            self._own = {step.name: step for step in steps}
        return self._own

    def _recorded(self, old: Step, new: Step) -> Limit | None:
        """Return a step's limit as the history shows it; that of ``new`` if the history agrees with that."""
        times, limit = self._past.times, new.limit
        if (position := self._timers.get(old.path)) is None:
            # The history has no timer. But a signal that is already there starts none, whatever the limit. So only a
            # step that has really waited shows that it had no limit.
            waited = times[self._last[old.path]] - times[old.position - 1]
            return limit if new.kind == "receive" and waited <= SETTLING_MS else None
        # From here on the step had a timer, and `due` is when that was to fire.
        timer: Any = self._events[position]
        # For a `SleepUntil` or an unnamed `Sleep`, newer histories record the date or the length that the code gave.
        if limit is not None and (asked := getattr(timer, "asked", 0)):
            return Limit(asked, limit.is_date)
        # The code sleeps until a date, which can be compared with the due time directly.
        if limit is not None and limit.is_date:
            is_same = abs(timer.due - limit.millis) <= SETTLING_MS
            return limit if is_same else Limit(timer.due, is_date=True)
        return self._estimated(new, timer.due - times[position])

    def _estimated(self, new: Step, remaining_ms: int) -> Limit:
        """Return the length of a timer that had ``remaining_ms`` to go when its start was committed.

        Suppose that the code sleeps for 60 seconds, and the event was committed 0.3 seconds into the sleep. The history
        then shows 59.7. So the limit of ``new`` counts as unchanged if it is within `SETTLING_MS` of that.
        """
        limit = new.limit
        if limit is not None and abs(limit.millis - remaining_ms) <= SETTLING_MS:
            return limit
        first = self._events[0]
        # An operator's retry gives a run a new history, with a `generation` above 0. It stores the earlier timers
        # again, with their old due times, so they look shorter than they were. A longer limit then proves no change.
        may_be_retried = isinstance(first, RunStarted) and bool(first.generation)
        if limit is not None and limit.millis > remaining_ms and may_be_retried:
            self.why_unknown = (
                f"{new.line}: a retry may have shortened the time limit of {_name(new)}"
            )
            return limit
        # Round to whole seconds.
        return Limit(max(0, round(remaining_ms, -3)))


def _changed_options(own: Step, new: Step, position: int) -> Iterator[Difference]:
    """Yield the `_OPTIONS` in which an activity's step differs between the run's ``own`` code and the ``new`` code."""
    if not (own.options and new.options):
        return
    for field, word in _OPTIONS.items():
        before, now = getattr(own.options, field), getattr(new.options, field)
        if before != now:
            # A retry policy is only reported as changed, without its values.
            if field == "policy":
                before = now = Absent
            yield Difference(new.line, f"{_name(new)} {word}", position, before, now, is_limit=True)


def _shown(limit: Limit | None) -> object:
    if limit is None:
        return None
    return instant_of(limit.millis) if limit.is_date else span_of(limit.millis)
