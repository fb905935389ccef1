"""Computes an upper bound on the length of a workflow's history from its IR.

The bound is exact if all loop bounds are constant. A loop with an unknown number of iterations contributes a
count per iteration. Retried attempts write an event for each of the first ten failures, and then only for those
whose number is a power of two.

Not counted are external requests (cancel, pause), values that an activity remembers, signals that `where`
discards, and the repeated attempts of a compensation that is retried until it succeeds.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from raftoral.lang.check.nodes import Node
    from raftoral.lang.check.workflows import Workflow
    from raftoral.lang.diagnostics import Diagnostics

HISTORY_EVENTS_MAX: Final = 20_000
"""The most events in a history. Must equal the limit in `raftoral.replay.history`."""

_ENDS: Final = 2
"""`RunStarted` and `RunEnded`."""


@dataclass(frozen=True, slots=True)
class Size:
    """An upper bound: ``events``, plus a count per iteration for each (loop, count) in ``turns``."""

    events: int = 0
    turns: tuple[tuple[str, int], ...] = ()

    def __add__(self, other: Size) -> Size:
        """Return the size of two parts that run in sequence."""
        return Size(self.events + other.events, self.turns + other.turns)

    def __or__(self, other: Size) -> Size:
        """Return the size of two alternatives, which is the larger of the two."""
        extra = tuple(turn for turn in other.turns if turn not in self.turns)
        return Size(max(self.events, other.events), self.turns + extra)

    def times(self, count: int | None, name: str) -> Size:
        """Return the size of ``count`` iterations. None means an unknown number."""
        if count is not None:
            return Size(self.events * count, tuple((n, e * count) for n, e in self.turns))
        return Size(0, ((name, self.events), *self.turns)) if self.events else Size(0, self.turns)

    def __str__(self) -> str:
        """Format the bound for `raftoral check`."""
        more = [f"{events:,} for each turn of `{name}`" for name, events in self.turns]
        return ", and ".join([f"{self.events:,} events", *more])


def largest(body: Node) -> Size:
    """Return the size of a body's largest history, including its start and end events."""
    return Size(_ENDS) + _block(body)


def check_size(workflow: Workflow, diagnostics: Diagnostics) -> None:
    """Warn if a workflow can write more events than a history holds."""
    size = largest(workflow.body)
    if size.events > HISTORY_EVENTS_MAX:
        diagnostics.warning(
            "RWF0402",
            f"a run may write {size.events:,} events, and a history holds {HISTORY_EVENTS_MAX:,}",
            workflow.node.name.span,
            help=("lower a `max`, or begin anew in time: `restart with (...)`",),
        )


def _block(block: Node | None) -> Size:
    total = Size()
    for node in block or ():
        total += _statement(node)
    return total


def _either(blocks: list[Node | None]) -> Size:
    total = Size()
    for block in blocks:
        total |= _block(block)
    return total


def _statement(node: Node) -> Size:
    match node:
        case ["checkpoint" | "set" | "log" | "start" | "restart" | "renew" | "now", *_]:
            return Size(1)
        case ["sleep" | "until" | "call" | "callback", *_]:
            return Size(2)
        case ["compute", _, _, _, _, clauses, undo]:
            return _compute(clauses) + (Size() if undo is None else _compute(undo[2]))
        case ["await", _, source]:
            return _source(source)
        case ["receive", _, _, _, block]:
            return Size(2) + _block(block)
        case ["receive_where", _, _, _, timeout, block]:
            return Size(1 if timeout is None else 5) + _block(block)
        case ["call_within", *_]:
            return Size(7)
        case ["if", arms, otherwise]:
            return _either([*(block for _, block in arms), otherwise])
        case ["match", _, _, cases]:
            return _either([block for _, _, block in cases])
        case ["for", name, _, _, source, _, block]:
            return _block(block).times(_length(source), name)
        case ["while", _, limit, _, block]:
            return _block(block).times(_constant(limit), "while")
        case ["try", body, catches, final]:
            handlers = _either([block for *_, block in catches])
            return _block(body) + handlers + _block(final)
        case ["saga", block]:
            return _block(block)
        case ["parallel", _, _, _, arms]:
            return sum((_block(block) for _, _, block in arms), Size(2))
        case ["fan", _, name, _, _, source, _, _, block]:
            return Size(2) + _block(block).times(_length(source), name)
        case ["race", _, _, ways]:
            return Size(2) + _race(ways)
        case _:
            return Size()


def _race(arms: Node) -> Size:
    concurrent, winner = Size(), Size()
    for arm in arms:
        if arm[0] == "branch":
            concurrent += _block(arm[2])
        else:
            concurrent += Size(2) if arm[0] != "on" else _source(arm[2])
            winner |= _block(arm[-1])
    return concurrent + winner


def _source(source: Node) -> Size:
    return Size(0 if source[0] == "callback" else 1)  # `callback` already counted both events


def _compute(clauses: list[Any]) -> Size:
    policy, _, deadline, *_, once = clauses
    attempts = 1 if policy is None else int(policy[0])
    failures = attempts - 1
    if failures > 10:
        failures = 10 + failures.bit_length() - 4  # as in `raftoral.replay.history.is_beside`
    return Size(1 + failures + (attempts if once else 0) + (0 if deadline is None else 1))


def _constant(node: Node) -> int | None:
    match node:
        case ["const", int(value)]:
            return value
        case _:
            return None


def _length(node: Node) -> int | None:
    """Return the length of a list if it is known at compile time."""
    match node:
        case ["list", items]:
            return len(items)
        case ["const", ["list", items]]:
            return len(items)
        case ["do", "range", [["const", int(start)], ["const", int(end)]]]:
            return max(0, end - start)
        case _:
            return None
