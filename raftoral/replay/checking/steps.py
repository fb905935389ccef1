"""Reduce a history, or a workflow's code, to a list of steps, so that the two can be compared.

If a release inserts ``reserve`` before ``charge``, the two lists are:

    recorded    charge, ship, the end
    yielded     reserve

The code stops at ``reserve``, for which the history has no result. If the release swaps the two recorded steps instead,
each gets its result, and the code yields ``ship``, ``charge`` and the end. `raftoral.replay.checking.divergence`
reports the first difference of such lists, and `raftoral.replay.checking.what_if` all of them.

A step is one effect in the workflow's source. It can have several events: a timer starts and fires, or an attempt
fails and the next succeeds. `recorded_steps` reads steps from events. `yielded_steps` runs the code with the
recorded answers, and continues past a divergence so that a step that only moved is not reported as removed.

A *wait* is a pending step, and an *answer* is an event for it, such as an activity's result. A *path* is a step's name
in its run, such as ``pages[7]/fetch``, and a *group* is a set of concurrent branches. Branches may interleave in any
order, so `branches_of` and `steps_by_branch` split the lists by branch.

A `Replay` runs the code. It is *fed* one event at a time, and continues the code until that needs another. Some events
are answers. Others the code *yields* itself, such as a checkpoint, and those are fed back as if they were committed.
"""

from __future__ import annotations

import re
from collections import defaultdict, deque
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Final, NamedTuple, assert_never

from raftoral.errors import NonDeterminismError
from raftoral.ids import Millis
from raftoral.replay.calls.packing import has_same_values
from raftoral.replay.display.describe import describe_call
from raftoral.replay.display.text import short
from raftoral.replay.effects import SleepUntil
from raftoral.replay.effects.sagas import OUTCOME, UNDO
from raftoral.replay.errors.failures import as_error
from raftoral.replay.history import (
    ActivityEnded,
    AskEnded,
    AttemptClaimed,
    AttemptFailed,
    BranchesClosed,
    BranchesOpened,
    CallbackOpened,
    CellSet,
    ChildAbandoned,
    ChildRequested,
    ContinuedAsNew,
    Event,
    Interruption,
    Remembered,
    RunAsked,
    RunEnded,
    RunStarted,
    SignalReceived,
    StartsStep,
    StepResolved,
    TimerFired,
    TimerStarted,
    UpdateAccepted,
    UpdateAnswered,
    UpdateResponded,
    ValueRecorded,
    WaitInput,
    decode,
    encode,
)
from raftoral.replay.interpreter import Replay
from raftoral.replay.recorded_calls import as_called, matches_end, without_compensation
from raftoral.replay.waits import (
    AskWait,
    CallbackWait,
    ChildWait,
    ComputeWait,
    SignalWait,
    TimerWait,
    TokenWait,
    UpdateWait,
    ValueWait,
    VerdictWait,
    Wait,
    WorkWait,
    due_after,
    timer_due,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from raftoral.ids import RunId
    from raftoral.replay.effects import Invocation
    from raftoral.replay.effects.compute import Options
    from raftoral.replay.scheduler import Begin

    type Respond = Callable[[UpdateWait, UpdateAnswered], UpdateAnswered]
    """Runs the handler of a wait on a recorded update."""

END: Final = ""
"""The path of the step that ends a run."""

CLOSED: Final = "closed"
"""The kind of the step that ends a group of branches; its path is that of the group."""

WAIT: Final = "wait"
"""The kind of a step of which the history has only a timer. That may be a sleep, or the timeout of a receive."""


_ONE_STEP_PER_EVENT: Final = frozenset({"set", "end", CLOSED})
"""The kinds for which every event is a separate step."""


class Limit(NamedTuple):
    """The length of a sleep, a timeout or a deadline, or the date at which a sleep ends."""

    millis: int
    is_date: bool = False


@dataclass(frozen=True, slots=True)
class Step:
    """One effect that a workflow yielded.

    - ``kind`` is a word such as ``compute`` (an activity), ``set`` (a checkpoint) or ``ask`` (a step on another run).
    - ``path`` and ``count`` identify it. ``count`` is the number of earlier steps with that path, since a checkpoint
      can be set many times.
    - ``arguments`` is what is compared, such as a packed call; None if that is unknown. ``text`` is for display.
    - A recorded step has ``position``, the index of its first event.
    - A yielded step has ``line``, its location in the code, and its time ``limit``. That of an activity also has its
      ``call`` and ``options``.
    """

    kind: str
    path: str
    arguments: Any
    text: str
    count: int = 0
    position: int = -1
    line: str = ""
    limit: Limit | None = None
    call: Invocation | None = None
    options: Options | None = None

    @property
    def name(self) -> tuple[str, int]:
        """The key that identifies the step."""
        return self.path, self.count


class ChildCall(NamedTuple):
    """The arguments of a step that requests a child: the fields of `ChildRequested` that code may not change."""

    name: str
    version: int
    input: Any
    close: str
    detached: bool
    cleanup: bool


# ------------------------------------------------------------------ from a history
def recorded_steps(events: Sequence[Event]) -> list[Step]:
    """Return the steps of a history, in the order in which they were first recorded."""
    steps: list[Step] = []
    counts: defaultdict[str, int] = defaultdict(int)
    # The index in `steps` of the latest step at each path.
    latest_at: dict[str, int] = {}
    for position, event in enumerate(events):
        step = _step_of(event)
        if step is None:
            continue
        index = latest_at.get(step.path)
        if index is not None and step.kind not in _ONE_STEP_PER_EVENT:
            before = steps[index]
            # This is another event of a known step, and it may say more than the first. A timer's start may be followed
            # by the signal that was awaited, and a failed attempt, which lacks the call, by the activity's end, which
            # has it. So replace a step without arguments, unless this event is only a timer's.
            if step.kind != WAIT and before.arguments is None:
                steps[index] = _with_location(step, before.position, before.count)
            continue
        latest_at[step.path] = len(steps)
        steps.append(_with_location(step, position, _next_count(step, counts)))
    return steps


def _next_count(step: Step, counts: defaultdict[str, int]) -> int:
    """Return the number of earlier steps with this path, and count this one.

    The opening and the end of a group share its path. The opening has the count 0, so the end always gets 1.
    """
    if step.kind == CLOSED:
        return 1
    counts[step.path] += 1
    return counts[step.path] - 1


def _with_location(step: Step, position: int, count: int, line: str = "") -> Step:
    """Return a copy of a step with its history position, count and source line."""
    head = step.kind, step.path, step.arguments, step.text
    return Step(*head, count, position, line, step.limit, step.call, step.options)


def _step_of(event: Event) -> Step | None:
    """Return the step that an event belongs to; None if the event cannot be the first of a step."""
    # `StartsStep` is the union of the event classes that are matched below.
    if not isinstance(event, StartsStep):
        return None
    match event:
        case CellSet(path, value):
            return Step("set", path, value, f"checkpoint {path} = {short(value)}")
        case RunAsked(path, call) | AskEnded(path, call):
            return Step("ask", path, call, f"{path} = {describe_call(call)}")
        case ActivityEnded(path, call):
            return Step("compute", path, call, f"compute {path} = {describe_call(call)}")
        case AttemptFailed(path) | Remembered(path) | AttemptClaimed(path) | StepResolved(path):
            return Step("compute", path, arguments=None, text=f"compute {path}")
        case TimerStarted(path) | TimerFired(path):
            return Step(WAIT, path, arguments=None, text=f"wait {path}")
        case SignalReceived(path):
            return Step("receive", path, arguments=None, text=f"receive {path}")
        case UpdateAnswered(path):
            return Step("update", path, arguments=None, text=f"update {path}")
        # An update is a request to the run. The code answers it at once, as above, or accepts it in one step and
        # responds in a later one. `accepted` is then the path of the first.
        case UpdateAccepted(path):
            return _accepting_step(path)
        case UpdateResponded(path, accepted=accepted, ok=True, value=value):
            return Step(
                "response",
                path,
                {"update": accepted, "response": value},
                f"respond to {accepted} with {short(value)}",
            )
        case UpdateResponded(path, accepted=accepted, value=value):
            name = as_error(value).name
            return Step(
                "response",
                path,
                {"update": accepted, "refusal": name},
                f"refuse {accepted} with {name}",
            )
        case ValueRecorded(path, kind):
            return Step(kind, path, arguments=None, text=f"{kind} {path}")
        case CallbackOpened(path):
            return Step("callback", path, arguments=None, text=f"callback {path}")
        case BranchesOpened(path, n):
            return Step("branches", path, n, f"open {path} with {n} branches")
        case BranchesClosed(path):
            return Step(CLOSED, path, arguments=None, text=f"close {path}")
        case ChildRequested(path, _, name, version, run_input, close, detached, cleanup):
            arguments = ChildCall(name, version, run_input, close, detached, cleanup)
            return Step("child", path, arguments, f"call {path} = {name} {short(run_input, 40)}")
        case ContinuedAsNew(run_input, newest, migrated=False):
            text = f"restart with {short(run_input)}{' on newest' if newest else ''}"
            return Step("end", END, ("restart", run_input, newest), text)
        # Neither a termination nor a migration (the remaining case of `ContinuedAsNew`) is a step of the code.
        case RunEnded("terminated") | ContinuedAsNew():
            return None
        case RunEnded(status, value):
            return Step("end", END, (status, _comparable(status, value)), _end_text(status, value))
        case _:
            assert_never(event)


def _accepting_step(path: str) -> Step:
    return Step("accept", path, arguments=None, text=f"accept {path}")


def _comparable(status: str, value: Any) -> Any:
    """Return the part of a run's end that is compared: the result, or the failure's name."""
    # A failure is `[name, message, details]`. Its message may differ between processes, but its name may not.
    return value if status == "completed" else value[0]


def _end_text(status: str, value: Any) -> str:
    return f"return {short(value)}" if status == "completed" else f"{status} {as_error(value)}"


# ------------------------------------------------------------------ from the code
class Yielded(NamedTuple):
    """The ``steps`` that code yields, and whether it ran to its end.

    ``bugs`` holds the description and the exception of each bug that stopped a branch, by the branch's path.
    ``stop`` says why the code could not go on, apart from that. ``responses`` has the new response to each update, with
    the position of the recorded one.
    """

    steps: list[Step]
    ended: bool
    bugs: dict[str, tuple[str, BaseException]]
    stop: str = ""
    responses: Sequence[tuple[int, UpdateAnswered]] = ()


def yielded_steps(
    run_id: RunId,
    begin: Begin,
    history: Sequence[bytes],
    respond: Respond | None = None,
    *,
    is_exact: bool = False,
) -> Yielded:
    """Return the steps that the code yields now.

    Each step gets the answer recorded under its path, even if its arguments have changed. The code stops at the
    first step that has no recorded answer. With ``respond``, the handlers of updates are called again.

    A step gets its recorded arguments if a replay would tolerate the difference. With ``is_exact``, it keeps its own.
    """
    return _Lookahead(run_id, begin, history, respond, is_exact=is_exact).walk()


class _Lookahead:
    """Runs the code past the point where it diverges from the history.

    A normal replay feeds the events in their recorded order. This one sorts them by path, and gives the code whichever
    it needs next. The events that the code yields itself are accepted as they are.
    """

    def __init__(
        self,
        run_id: RunId,
        begin: Begin,
        history: Sequence[bytes],
        respond: Respond | None,
        *,
        is_exact: bool,
    ) -> None:
        self._is_exact = is_exact
        self._respond = respond
        self._responses: list[tuple[int, UpdateAnswered]] = []
        events = [decode(data) for data in history]
        self._replay = Replay(run_id, begin, known=history)
        self._answers: defaultdict[str, deque[tuple[int, Event]]] = defaultdict(deque)
        """The recorded answers that have not been fed yet, with their history positions, by path."""
        self._interruptions: deque[tuple[int, Event]] = deque()
        """The recorded interruptions, such as cancellations, with their history positions."""
        self._steps: list[Step] = []
        self._counts: defaultdict[str, int] = defaultdict(int)
        self._waited: set[str] = set()
        """The paths that the code has waited on. ``_answered`` has those that received an answer."""
        self._answered: set[str] = set()
        self._events = events
        self._yielded: defaultdict[tuple[type, str], deque[Event]] = defaultdict(deque)
        """The recorded events that the original code yielded, by class and path."""
        for position, event in enumerate(events):
            # Both are unions of event classes. `WaitInput` has those that come from outside for one pending step.
            if isinstance(event, Interruption):
                self._interruptions.append((position, event))
            elif isinstance(event, WaitInput):
                self._answers[event.path].append((position, event))
            else:
                # Yielded by the code, or irrelevant to it.
                self._yielded[type(event), getattr(event, "path", "")].append(event)

    def walk(self) -> Yielded:
        """Feed events until the code ends or none fits."""
        first = self._events[0] if self._events else None
        if not isinstance(first, RunStarted):
            return Yielded(steps=[], ended=False, bugs={})
        stop = ""
        try:
            self._replay.feed(encode(first, floats=True))
            # `uncommitted` has the events that the code has yielded, and that have not been fed back yet.
            while not self._replay.ended or self._replay.uncommitted:
                if not (self._feed_yielded() or self._feed_answer() or self._feed_interruption()):
                    break
            stop = self._unanswered()
        except NonDeterminismError as error:
            # No recorded event matches what the code waits for, so stop here.
            stop = str(error).removeprefix(f"run {self._replay.run_id}").lstrip(": ")
        finally:
            ended = self._replay.ended
            bugs = {branch.path: bug for branch, bug in self._replay.bugs.items()}
            still_open = set(self._replay.waits)
            self._replay.close()
        # Leave out the waits that have ended without a recorded event, such as the loser of a race: the recorded list
        # lacks them too. A loser that does have one, such as the start of its timer, stays.
        recorded = self._answered | {step.path for step in recorded_steps(self._events)}
        dropped = self._waited - recorded - still_open
        steps = [each for each in self._steps if each.path not in dropped]
        return Yielded(steps, ended, bugs, stop, self._responses)

    def _unanswered(self) -> str:
        """Return why the code cannot go on: its first pending step has no recorded result."""
        path = next(iter(self._replay.waits), None)
        if path is None:
            return "the history ends before the code does"
        return f"{self._replay.line_of(path)}: the history has no result for {path}".lstrip(": ")

    def _add_waits(self) -> None:
        """Add a step for each new wait. Events that the code yielded earlier have been added already."""
        for path, wait in self._replay.waits.items():
            step = None if path in self._waited else _step_of_wait(self._as_recorded(wait))
            if step is not None:
                self._waited.add(path)
                self._add_step(replace(step, limit=_limit_of(wait)), self._replay.line_of(path))

    def _as_recorded(self, wait: Wait) -> Wait:
        """Return a wait with the recorded call in place of its own, if a replay would tolerate their difference.

        The two steps then compare as equal.
        """
        for _, event in self._answers.get(wait.path, ()):
            if isinstance(event, ActivityEnded) and isinstance(wait, WorkWait):
                is_same = (
                    has_same_values(wait.call, event.call)
                    if self._is_exact
                    else matches_end(wait, event)
                )
                return replace(wait, call=event.call) if is_same else wait
        return wait

    def _feed_yielded(self) -> bool:
        """Treat the oldest yielded event as committed; return False if there is none."""
        yielded = self._replay.oldest_yielded
        if yielded is None:
            return False
        data, line = yielded
        event = decode(data)
        recorded = self._yielded.get((type(event), getattr(event, "path", "")))
        if recorded and not self._is_exact:
            # A replay tolerates some differences between a yielded event and the recorded one (`repeats`). In that
            # case, build the step from the recorded event, so that the comparison reports no difference either.
            candidate = recorded.popleft()
            event = candidate if self._replay.repeats(encode(candidate, floats=True)) else event
        # `ChildAbandoned` says that the code has stopped waiting for a child. It belongs to the step that has requested
        # the child, which is in the list already.
        step = None if isinstance(event, ChildAbandoned) else _step_of(event)
        if step is not None:
            self._add_step(step, line)
        self._replay.feed(data)
        return True

    def _add_step(self, step: Step, line: str) -> None:
        count = _next_count(step, self._counts)
        self._steps.append(_with_location(step, position=-1, count=count, line=line))

    def _feed_answer(self) -> bool:
        """Feed the oldest recorded answer to any current wait; return whether there was one."""
        self._add_waits()
        # For each current wait that has a recorded answer: (the history position of the next one, the wait's path).
        candidates = [
            (answers[0][0], path)
            for path in self._replay.waits
            if (answers := self._answers.get(path))
        ]
        if not candidates:
            return self._feed_renamed()
        position, path = min(candidates)
        # An interruption that was recorded before this answer goes first. Returning False makes `walk` feed it.
        if self._interruptions:
            interrupted_at, _ = self._interruptions[0]
            if interrupted_at < position:
                return False
        self._answered.add(path)
        _, event = self._answers[path].popleft()
        wait = self._replay.waits[path]
        # A `WorkWait` is a step whose answer records its call. Put the new call into the event, so that the replay
        # accepts it even if the step's arguments have changed.
        if isinstance(wait, WorkWait):
            recorded, event = event, as_called(event, wait.call)
            if isinstance(recorded, ActivityEnded) and isinstance(event, ActivityEnded):
                # `fields` has digests of the fields in the step's values. Keep the recorded ones: they decide what the
                # step's compensation, the call that undoes it, gets as values.
                event = event._replace(fields=recorded.fields)
        elif self._respond and isinstance(wait, UpdateWait) and isinstance(event, UpdateAnswered):
            event = self._respond(wait, event)
            self._responses.append((position, event))
        self._replay.feed(encode(event, floats=True))
        return True

    def _feed_renamed(self) -> bool:
        """Answer an unrecorded activity call with the result of an identical call under another path.

        Suppose that the code waits at ``pay`` for ``charge(5)``, and the history has that call at ``bill``, which the
        code has not reached. The step was probably renamed. Returns whether there was such a call.
        """
        for path, wait in self._replay.waits.items():
            for recorded_path, answers in self._answers.items():
                # Each answer is `(position, event)`. A step's last one is its end.
                last = answers[-1][1] if answers else None
                if (
                    recorded_path not in self._waited
                    and isinstance(wait, WorkWait)
                    and isinstance(last, ActivityEnded)
                    and last.call == wait.call
                ):
                    answers.clear()
                    self._answered.add(path)
                    self._replay.feed(
                        encode(without_compensation(last)._replace(path=path), floats=True)
                    )
                    return True
        return False

    def _feed_interruption(self) -> bool:
        """Feed the next recorded interruption; return False if there is none."""
        if not self._interruptions:
            return False
        _position, event = self._interruptions.popleft()
        self._replay.feed(encode(event, floats=True))
        return True


def _limit_of(wait: Wait) -> Limit | None:
    """Return the time limit of a pending step; None if it has none."""
    match wait:
        case TimerWait(_, effect) | SignalWait(_, effect):
            # A timer that starts at time 0 is due at its length, or at its date.
            due = timer_due(effect, Millis(0))
            return None if due is None else Limit(due, is_date=isinstance(effect, SleepUntil))
        case ComputeWait():
            span = wait.effect.options.deadline
        case TokenWait():
            # The step opens a callback, which an external system completes with a token.
            span = wait.effect.within
        case _:
            span = None
    return None if span is None else Limit(due_after(span, Millis(0)))


def _step_of_wait(wait: Wait) -> Step | None:
    """Return the step for a pending wait; None if the wait is no new step."""
    match wait:
        case ComputeWait(path, effect, call):
            text = f"compute {path} = {describe_call(call)}"
            return Step("compute", path, call, text, call=effect.call, options=effect.options)
        case AskWait(path, _, call):
            return Step("ask", path, call, f"{path} = {describe_call(call)}")
        case TimerWait(path):
            return Step("sleep", path, arguments=None, text=f"sleep {path}")
        case SignalWait(path):
            return Step("receive", path, arguments=None, text=f"receive {path}")
        # `is_later` says that the code only accepts the update here, and responds in a later step.
        case UpdateWait(path, effect) if effect.is_later:
            return _accepting_step(path)
        case UpdateWait(path):
            return Step("update", path, arguments=None, text=f"update {path}")
        case ValueWait(path, _, kind):
            return Step(kind, path, arguments=None, text=f"{kind} {path}")
        case TokenWait(path):
            return Step("callback", path, arguments=None, text=f"callback {path}")
        case CallbackWait() | ChildWait() | VerdictWait():
            # A callback or a child was added when it was opened or requested. Waiting for an operator is no step.
            return None


# What a branch adds to the path of its group: `/hotel` or `[7]`.
_SEGMENT: Final = re.compile(r"/[^/]+|\[[^\]]*\]")


def branches_of(*sides: Sequence[Step]) -> dict[str, str]:
    """Map the path of each branch that contains a step to its group. "" is the workflow itself."""
    groups = {step.path for steps in sides for step in steps if step.kind == "branches"}
    group_of = {"": ""}
    for steps in sides:
        group_of.update(_innermost_branch(step.path, groups) for step in steps)
    return group_of


def steps_by_branch(steps: Iterable[Step], branches: dict[str, str]) -> dict[str, list[Step]]:
    """Return the steps of each branch. Each branch of a closed group ends with the group's `CLOSED` step."""
    groups = set(branches.values()) - {""}
    grouped: dict[str, list[Step]] = {branch: [] for branch in branches}
    closed: dict[str, Step] = {}
    for step in steps:
        branch, _group = _innermost_branch(step.path, groups)
        grouped[branch].append(step)
        if step.kind == CLOSED:
            closed[step.path] = step
    for branch, group in branches.items():
        if group in closed:
            grouped[branch].append(closed[group])
    return grouped


def _innermost_branch(path: str, groups: set[str]) -> tuple[str, str]:
    """Return the innermost branch that a path is in, and the group of that branch.

    For ``pages[7]/fetch``, that is ``("pages[7]", "pages")``. Both are empty for a step of the workflow itself.
    """
    # Compensations, which undo earlier steps, can end in any order. So each counts as a branch of its own. A step with
    # the suffix `OUTCOME` checks whether another took effect, and goes into the branch of the path without it.
    if path.startswith(UNDO):
        return path.removesuffix(OUTCOME), ""
    innermost, its_group = "", ""
    for group in groups:
        rest = path[len(group) :] if path.startswith(group) else ""
        segment = _SEGMENT.match(rest)
        # The path must go on after the segment: `pages[7]/fetch` is inside the branch `pages[7]`, and `pages[7]` itself
        # is not. Among nested branches, the innermost has the longest path.
        if segment is not None and segment.end() < len(rest):
            branch = group + segment.group()
            if len(branch) > len(innermost):
                innermost, its_group = branch, group
    return innermost, its_group
