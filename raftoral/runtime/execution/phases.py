"""Does each phase of a round for all groups before the next phase.

With many groups an entry holds few steps. Taking each group through all phases in turn runs the same code as this,
but the processor's caches are cold for each step.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable


class PhaseBatch:
    """Inside ``with together:`` the work given to `do` waits until the end, and is then done in order, once each."""

    def __init__(self) -> None:
        self._depth = 0
        self._due: dict[Callable[[], None], None] = {}

    def do(self, work: Callable[[], None]) -> None:
        """Call ``work`` now, or at the end of the block that is open."""
        if self._depth:
            self._due[work] = None
        else:
            work()

    def __enter__(self) -> None:
        self._depth += 1

    def __exit__(self, kind: object, *_: object) -> None:
        try:
            # What this work adds is the next phase. After an error it waits for the next block.
            while self._depth == 1 and self._due and kind is None:
                phase, self._due = self._due, {}
                for work in phase:
                    work()
        finally:
            self._depth -= 1
