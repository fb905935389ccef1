"""Warns of turns that a later attempt could mistake for each other.

Turns with equal digests are *twins*, which a later attempt matches by their order. That is right if they hold
equivalent objects, such as two connections to one database, and wrong for two documents in streams. Only the program
knows which it has: counting a stream's content would repeat the tools of a turn whose stream differs in each attempt.
"""

from __future__ import annotations

import logging
import weakref
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

log = logging.getLogger("raftoral.agents")

_warned: Final[set[tuple[str, type]]] = set()
"""The agent and the class of each warning so far."""


class Twins:
    """The turns of one attempt. It keeps no object alive that allows a weak reference."""

    def __init__(self) -> None:
        self._first: dict[str, dict[int, Callable[[], object]]] = {}
        """For each name of a turn, references to the opaque objects of its first twin, by their ids."""

    def add(self, agent: str, name: str, opaque: Sequence[object]) -> None:
        """Note a turn with the objects that its digest covers only in part. Warn if its twin had other ones."""
        first = self._first.setdefault(name, {id(each): _reference(each) for each in opaque})
        for each in opaque:
            if id(each) not in first or first[id(each)]() is not each:
                _warn(agent, type(each))


def _warn(agent: str, kind: type) -> None:
    if (agent, kind) not in _warned:
        _warned.add((agent, kind))
        log.warning(
            "two runs of agent %r differ only in a `%s`, whose state does not identify them. If a retry starts "
            "them in another order, each gets the other's results. Add an id to deps, or put each run into a "
            "part: `remember(f'review-{id}', review, id)`",
            agent,
            kind.__qualname__,
        )


def _reference(value: object) -> Callable[[], object]:
    """Return a weak reference, or a strong one if the class allows no other."""
    try:
        return weakref.ref(value)
    except TypeError:
        return lambda: value
