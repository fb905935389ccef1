"""What one run promises to callers that start, signal, update, pause, cancel and read it.

The model treats a run as a sequential object: all responses must fit one order of all requests. A run changes by
itself in only two ways: it ends, and it receives the messages in its mailboxes. So any end is possible until a caller
has seen one, and received messages may lag the sent ones, but no response shows an older state than an earlier one.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import TYPE_CHECKING, Any, NamedTuple

from tests.harness.chaos.record import ABSENT, ENDED, RUNNING, fits
from tests.harness.sim.linearizability import UNKNOWN_RESULT, Action, Model, Operation

if TYPE_CHECKING:
    from collections.abc import Hashable, Sequence

DONE = "done"
PAUSED = "paused"


class Standing(NamedTuple):
    """How a run was shown: its phase, status, and how long its history is."""

    phase: Any
    """`ABSENT`, `RUNNING`, or `ENDED` with the end."""
    status: str = ""
    generation: int = 0
    events: int = 0


class Seen(NamedTuple):
    """What a read showed: the received signals in order, the sum of the updates, and their ids.

    ``updates`` is None for a query of checkpoints, which are set one settlement after the update's response.
    """

    taken: tuple[str, ...]
    total: int
    updates: tuple[str, ...] | None


class RunState(NamedTuple):
    """A run as far as its callers can know it."""

    phase: Any = ABSENT
    signals: tuple[str, ...] = ()
    """The delivered signals, in the order in which they are received."""
    updates: tuple[tuple[str, int], ...] = ()
    """The updates that have a response, in order, each with the sum in its response."""
    requests: frozenset[tuple[str, str]] = frozenset()
    """The pauses, resumes and cancellations, with their responses."""
    paused: bool = False
    cancelled: bool = False
    length: tuple[int, int] = (0, 0)
    """Generation and events of the longest history that was shown."""
    taken: int = 0
    """How many signals were shown as received."""
    counted: int = 0
    """How many updates a query has shown."""


def mixed_model() -> Model:
    """Return the model of one run.

    ``("start",)`` and ``("shown",)`` (see `parted`) return a `Standing`, and ``("look",)`` that or `ABSENT`;
    ``("signal", id)`` and ``("pause" | "resume" | "cancel", id)`` return `DONE` or `ENDED`; ``("add", id, amount)``
    returns the sum so far or `ENDED`; ``("read",)`` returns `Seen` or `ABSENT`.
    """
    return Model(RunState(), _step, is_monotonic=True)


def narrowed(operations: Sequence[Operation]) -> list[Operation]:
    """Return operations with the same verdict, for which the search has fewer choices.

    Signals and updates are only appended, so each gets the longest order that a read of its run has shown. A wrong
    order is then rejected at once, instead of at a read that may come hundreds of calls later.

    A pause or resume without a response loses its id if no other request has it. Such requests are interchangeable.
    """
    orders: dict[Hashable, tuple[str, ...]] = defaultdict(tuple)
    for each in operations:
        if isinstance(each.result, Seen):
            for kind, order in (("signal", each.result.taken), ("add", each.result.updates or ())):
                orders[each.key, kind] = max(orders[each.key, kind], order, key=len)
    uses = Counter((each.key, each.action) for each in operations)

    def action_of(each: Operation) -> Action:
        kind = each.action[0]
        if kind in ("pause", "resume") and each.ended is None and uses[each.key, each.action] == 1:
            return (kind,)
        return (*each.action, *orders[each.key, kind])

    return [each._replace(action=action_of(each)) for each in operations]


def _step(before: Any, action: Action, result: Hashable) -> tuple[Hashable] | None:
    state: RunState = before
    match action:
        case ("start",):
            return _started(state, result)
        case ("shown",):
            return _shown(state, result)
        case ("look",):
            return _looked(state, result)
        case ("signal", str(mark), *order):
            return _signalled(state, mark, order, result)
        case ("add", str(mark), int(amount), *order):
            return _added(state, mark, amount, order, result)
        case ("pause" | "resume" as what,):
            return (state._replace(paused=what == "pause") if state.phase == RUNNING else state,)
        case ("read",):
            return _read(state, result)
        case (str(what), str(mark)):
            return _changed(state, what, mark, result)
        case _:
            raise AssertionError(f"a run knows no {action!r}")


def _started(state: RunState, result: Any) -> tuple[RunState] | None:
    """Start a run or join it."""
    state = state._replace(phase=RUNNING if state.phase == ABSENT else state.phase)
    return (state,) if result is UNKNOWN_RESULT else _shown(state, result)


def _shown(state: RunState, result: Any) -> tuple[RunState] | None:
    """Check the response of a start. It is the member's local view, so only its phase counts."""
    return _in_phase(state, state.phase, result.phase)


def _looked(state: RunState, result: Any) -> tuple[RunState] | None:
    if result is UNKNOWN_RESULT:
        return (state,)
    if result == ABSENT:
        return _in_phase(state, state.phase, ABSENT)
    length = (result.generation, result.events)
    if length < state.length:
        return None
    if result.status in (PAUSED, RUNNING) and state.paused != (result.status == PAUSED):
        return None
    return _in_phase(state._replace(length=length), state.phase, result.phase)


def _in_phase(state: RunState, phase: Any, shown: Any) -> tuple[RunState] | None:
    """Return the state after a response that shows the phase. A run is cancelled only on request."""
    after = fits(phase, shown)
    if after is None:
        return None
    end = shown[1] if isinstance(shown, tuple) and len(shown) > 1 else b""
    if end.startswith(b'["cancelled"') and not state.cancelled:
        return None
    return (state._replace(phase=after),)


def _signalled(
    state: RunState, mark: str, order: Sequence[Hashable], result: Any
) -> tuple[RunState] | None:
    """Append a signal, once, and only at its position in ``order``."""
    known = mark in state.signals
    if result == ENDED:
        return None if known else _in_phase(state, state.phase, (ENDED,))
    if known and result in (DONE, UNKNOWN_RESULT):
        return (state,)
    position = len(state.signals)
    if state.phase == RUNNING and (position >= len(order) or order[position] == mark):
        return (state._replace(signals=(*state.signals, mark)),)
    return (state,) if result is UNKNOWN_RESULT else None


def _added(
    state: RunState, mark: str, amount: int, order: Sequence[Hashable], result: Any
) -> tuple[RunState] | None:
    """Add to the sum, once, and only at its position in ``order``; a repeated request gets the same sum."""
    known = dict(state.updates)
    if result == ENDED:
        return None if mark in known else _in_phase(state, state.phase, (ENDED,))
    if mark in known:
        return (state,) if result in (known[mark], UNKNOWN_RESULT) else None
    total = amount + (state.updates[-1][1] if state.updates else 0)
    is_next = len(known) >= len(order) or order[len(known)] == mark
    if state.phase == RUNNING and is_next and result in (total, UNKNOWN_RESULT):
        return (state._replace(updates=(*state.updates, (mark, total))),)
    return (state,) if result is UNKNOWN_RESULT else None


def _changed(state: RunState, what: str, mark: str, result: Any) -> tuple[RunState] | None:
    """Pause, resume or cancel, once; a repeated request gets the same response."""
    known = dict(state.requests)
    if mark in known:
        return (state,) if result in (known[mark], UNKNOWN_RESULT) else None
    asked_before = what == "cancel" and state.cancelled
    if result == ENDED:
        state = state._replace(requests=state.requests | {(mark, ENDED)})
        return None if asked_before else _in_phase(state, state.phase, (ENDED,))
    if state.phase != RUNNING and not asked_before:
        return (state,) if result is UNKNOWN_RESULT else None
    state = state._replace(requests=state.requests | {(mark, DONE)})
    if what == "cancel":
        return (state._replace(cancelled=True),)
    return (state._replace(paused=what == "pause"),)


def _read(state: RunState, result: Any) -> tuple[RunState] | None:
    if result is UNKNOWN_RESULT:
        return (state,)
    if state.phase == ABSENT or result == ABSENT:
        return (state,) if state.phase == result else None
    count = len(result.taken)
    if count < state.taken or state.signals[:count] != result.taken:
        return None
    state = state._replace(taken=count)
    sums = [0, *(total for _, total in state.updates)]
    if result.updates is not None:
        whole = tuple(mark for mark, _ in state.updates) == result.updates
        return (state,) if whole and result.total == sums[-1] else None
    if result.total not in sums[-2:]:
        return None
    counted = sums.index(result.total)
    return None if counted < state.counted else (state._replace(counted=counted),)
