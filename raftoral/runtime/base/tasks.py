"""Runs the idempotent tasks of a node's periodic work, at most one instance of each at a time.

A tick finds that a dead node still owns runs, and proposes a takeover. The next tick may find the same before that has
been committed, and must not propose it again. So each task has a name, and a second start under that name does nothing.

Only running tasks are tracked. A failed task leaves no state, so a later tick starts it again if it is still needed.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from raftoral.errors import RaftoralError, Unavailable
from raftoral.groups.proposals import future_callback
from raftoral.system.loggers import OwnLogger

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from raftoral.groups.host import Host
    from raftoral.ids import GroupId
    from raftoral.machines.base import Result
    from raftoral.raft.messages import ConfChange

log = OwnLogger("raftoral.manager")

POLL_INTERVAL_S: Final = 0.02


class BackgroundTasks:
    """The running background tasks of one node, keyed by Raft group and name. The `Host` drives those groups."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._running: dict[tuple[GroupId, str], asyncio.Task[None]] = {}
        self.ended = 0
        """The number of tasks that have finished, successfully or not."""

    def propose(self, group: GroupId, name: str, command: bytes) -> None:
        """Propose a command to a group in the background.

        ``name`` identifies the task: nothing is proposed while one with the same group and name is running.
        """
        self.once(group, name, lambda: self._host.propose(group, command, timeout=2.0))

    def propose_now(self, group: GroupId, name: str, command: bytes) -> None:
        """Like `propose`, but without retries, for a command that may soon be outdated."""

        async def submit() -> None:
            outcome: asyncio.Future[Result] = asyncio.get_running_loop().create_future()
            # Unlike `Host.propose`, this tries once. 2.0 is the timeout in seconds.
            self._host.submit(group, command, 2.0, future_callback(outcome))
            await outcome

        self.once(group, name, submit)

    def change(self, group: GroupId, change: ConfChange) -> None:
        """Propose a membership change, unless one is already in flight for the group."""
        self.once(
            group, "members", lambda: self._host.propose_conf_change(group, change, timeout=5.0)
        )

    def once(
        self, group: GroupId, name: str, work: Callable[[], Coroutine[object, object, object]]
    ) -> None:
        """Start a task, unless one with the same group and name is still running."""
        key = (group, name)
        if key in self._running:
            return
        task = asyncio.get_running_loop().create_task(_log_failure(name, work))
        self._running[key] = task
        task.add_done_callback(lambda _: self._end(key))

    def _end(self, key: tuple[GroupId, str]) -> None:
        self._running.pop(key, None)
        self.ended += 1

    def close(self) -> None:
        """Cancel all running tasks."""
        for task in list(self._running.values()):
            task.cancel()


async def poll_until(condition: Callable[[], bool], seconds: float) -> None:
    """Poll a condition until it holds, for at most ``seconds``."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + seconds
    while not condition():
        if loop.time() >= deadline:
            break
        await asyncio.sleep(POLL_INTERVAL_S)


async def _log_failure(name: str, work: Callable[[], Coroutine[object, object, object]]) -> None:
    """Call and await ``work``, and only log its failure: a later tick repeats it."""
    try:
        await work()
    except Unavailable as error:
        log.debug("%s: %s", name, error)
    except RaftoralError as error:
        log.warning("%s: %s", name, error)
