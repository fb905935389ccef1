"""Continues a stop after its grace period, for as long as finished outcomes are being stored.

A stopping node gives its activities a *grace period*, by default 8 s. A charge returns after 7.9 s, and its result
still has to be committed. If the process exited on time, the charge would count as interrupted although it has
finished.

So the grace period limits only running code. The stop then continues while *outcomes*, the results and failures of
finished activities, are being stored. It gives up only if that makes no progress for `STALLED_S`, as when a Raft group
has lost its majority. Meanwhile it postpones the *hard exit*, by which the command line would end the process.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from raftoral.runtime.base import hard_exit
from raftoral.runtime.base.logs import escape_record
from raftoral.runtime.base.tasks import POLL_INTERVAL_S
from raftoral.system.loggers import OwnLogger

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

log = OwnLogger("raftoral.stopping", escape_record)

STALLED_S: Final = 5.0
"""A stop gives up on its outcomes if none was stored for this long."""

listeners: Final[list[Callable[[], None]]] = []
"""Called repeatedly, in any thread, while a stop continues after its grace period, to show that it is alive."""


class Storing:
    """Watches the outcomes of a stopping node or worker, and postpones `hard_exit`. Create it on their loop."""

    def __init__(
        self,
        role: str,
        unstored: Callable[[], Iterable[tuple[str, str]]],
        stored_pieces: Callable[[], int] = lambda: 0,
    ) -> None:
        """``unstored`` yields the run and the step of each outcome that can still be stored.

        ``stored_pieces`` returns a count that changes with any other progress, as when one chunk of a large outcome is
        stored. ``role``, such as "owner", is the name under which the hard exit is postponed.
        """
        self._role, self._unstored, self._stored_pieces = role, unstored, stored_pieces
        self._loop = asyncio.get_running_loop()
        self._pending: set[tuple[str, str]] = set()
        """What ``unstored`` yielded at the last poll."""
        self._pieces, self._progress_at = 0, 0.0
        self._was_active = False
        self._poll()

    def close(self) -> None:
        """Stop watching."""
        self._timer.cancel()

    def _poll(self) -> None:
        self._is_active()
        self._timer = self._loop.call_later(5 * POLL_INTERVAL_S, self._poll)

    def _is_active(self) -> bool:
        """Return whether there are outcomes to store, and storing them has not stalled. Update the hard exit too."""
        now, pending, pieces = self._loop.time(), {*self._unstored()}, self._stored_pieces()
        # The time without progress starts again if nothing was pending, or if an outcome or a piece of one was stored.
        if not self._pending or self._pending - pending or pieces != self._pieces:
            self._progress_at = now
        self._pending, self._pieces = pending, pieces
        is_active = bool(pending) and now < self._progress_at + STALLED_S
        if is_active:
            # Postpone the exit by a limited time, and not until a later poll allows it. A stuck disk blocks this loop,
            # so that poll might never come.
            hard_exit.postpone(self._role, STALLED_S)
        elif self._was_active:
            # The storing is over. Replace the long postponement by a short one.
            hard_exit.postpone(self._role, hard_exit.WAIT_S)
        self._was_active = is_active
        return is_active

    def log_unstored(self) -> None:
        """Name the outcomes for which the stop will continue, since a supervisor may kill the process."""
        for step in sorted(self._pending) if self._is_active() else ():
            log.warning(
                "run %s, step %s is finished but not stored at the end of the grace period. The stop continues "
                "while outcomes are being stored; if this process is killed first, the step counts as interrupted",
                *step,
            )

    async def finish(self) -> bool:
        """Wait until the outcomes are stored, or that stalls. Return whether there was anything to wait for."""
        has_waited = False
        while self._is_active():
            has_waited = True
            for listener in [*listeners]:
                listener()
            await asyncio.sleep(POLL_INTERVAL_S)
        return has_waited
