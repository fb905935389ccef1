"""How long the stop of a node or worker waits for the attempts in flight.

A node gets ``SIGTERM`` while one activity renders a thumbnail, and another charges a card. The first can simply be
repeated on another node. If the second is cut off, only a person can find out whether the card was charged.

Every attempt has a grace period. Unless the user has stated that period, the stop then waits without a limit for the
attempts that are not safe to repeat: an interruption would leave them for an operator to resolve.
"""

from __future__ import annotations

import math
from contextlib import nullcontext
from typing import TYPE_CHECKING

from raftoral.runtime.base import hard_exit, storing
from raftoral.runtime.base.tasks import poll_until
from raftoral.runtime.settings import STOP_GRACE_S

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.runtime.config import NodeConfig


class StopWait:
    """The waits of one stop."""

    def __init__(self, stated_s: float | None, *, dev: bool = False) -> None:
        """``stated_s`` is the option ``stop_grace``. In development, a stop never outlasts its grace period."""
        self.grace_s = STOP_GRACE_S if stated_s is None else stated_s
        self.is_unlimited = stated_s is None and not dev
        """Whether attempts that are not safe to repeat may outlast the grace period."""
        self._has_waited = False
        """Whether this stop has found such an attempt. If so, it keeps the command line from ending the process."""

    @classmethod
    def of(cls, config: NodeConfig) -> StopWait:
        """Return the waits of a node's stop."""
        stated = config.stop_grace
        return cls(None if stated is None else stated.total_seconds(), dev=config.dev)

    def cut(self) -> None:
        """Limit the stop to its grace period after all. Any thread may call this."""
        self.is_unlimited = False

    async def for_grace(
        self, is_done: Callable[[], bool], has_unrepeatable: Callable[[], object]
    ) -> None:
        """Wait until ``is_done``, for at most the grace period.

        ``has_unrepeatable`` says whether an attempt that is not safe to repeat is in flight. If so, `for_unrepeatable`
        may follow, and the process must not be ended when the grace period is over.
        """
        await self._wait(is_done, has_unrepeatable, self.grace_s)

    async def for_unrepeatable(self, has_unrepeatable: Callable[[], object]) -> None:
        """Wait until no attempt is left that must finish, or until `cut`."""

        def is_done() -> bool:
            return not (self.is_unlimited and has_unrepeatable())

        await self._wait(is_done, has_unrepeatable, math.inf)

    async def _wait(
        self, is_done: Callable[[], bool], has_unrepeatable: Callable[[], object], seconds: float
    ) -> None:
        """Poll ``is_done`` for at most ``seconds``."""

        def poll() -> bool:
            # `storing.listeners` are global callbacks that show other processes that this one is still alive. Those
            # need such a sign once the stop may outlast its grace period.
            if self._has_waited:
                for listener in [*storing.listeners]:
                    listener()
            return is_done()

        self._has_waited |= self.is_unlimited and bool(has_unrepeatable())
        # If the command line runs this process, it has scheduled an exit for just after the grace period. Suspend that.
        with hard_exit.prevented() if self._has_waited else nullcontext():
            await poll_until(poll, seconds)
