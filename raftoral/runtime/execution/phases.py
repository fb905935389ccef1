"""Defers work so that one phase runs for all Raft groups before the next phase starts.

A phase is a stage of processing, such as advancing runs or proposing their events. With many groups, each has little
work per phase. Taking one group at a time through all phases would run the same code, but with cold CPU caches.

Suppose that activities of groups 1 and 2 finish together. Each group passes its "advance" to `PhaseBatch.do`, which in
turn passes its "propose":

    outside a block     advance 1, propose 1, advance 2, propose 2
    in a `with` block   advance 1, advance 2, propose 1, propose 2
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable


class PhaseBatch:
    """A context manager that defers the work passed to `do` until it exits, then runs it in order, deduplicated."""

    def __init__(self) -> None:
        self._depth = 0
        """How many ``with`` blocks are open. They can be nested."""
        self._deferred: dict[Callable[[], None], None] = {}
        """The work of the next phase, as an ordered set."""

    def do(self, work: Callable[[], None]) -> None:
        """Call ``work`` now, or when the outermost open block exits."""
        if self._depth:
            self._deferred[work] = None
        else:
            work()

    def __enter__(self) -> None:
        self._depth += 1

    def __exit__(self, kind: object, *_: object) -> None:
        try:
            # Work that is added here forms the next phase. After an error, it waits for the next block.
            while self._depth == 1 and self._deferred and kind is None:
                phase, self._deferred = self._deferred, {}
                for work in phase:
                    work()
        finally:
            self._depth -= 1
