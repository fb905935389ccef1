"""Wakes a relay on the same machine when a row is written to its outbox, so that the row need not wait for a poll.

A web request commits a start to the *outbox*, a table that a node's *relay* polls every 250 ms. To save that wait, the
request also sends a *hint*: an empty datagram to a socket that is named after the outbox. The relay polls regardless,
so a lost hint costs only time. Polling more often would cost every idle node. ``NOTIFY`` would serialize the
application's commits, and ``LISTEN`` does not work through PgBouncer's transaction mode.

Django sends the hint at the commit. SQLAlchemy sends it at the insert, so the relay then polls after 2 ms, and at
doubling intervals until it finds a row.

The socket is in Linux's abstract namespace: it needs no shared folder, and any local process can reach it. So hints
cause at most 20 polls a second that deliver nothing, after a burst of 10.

An outbox has two relays, each with its own socket: one for workflows, and one for the tasks of Django's Tasks API
(``for_tasks``).
"""

from __future__ import annotations

import asyncio
import math
import socket
import sys
from contextlib import ExitStack, closing, suppress
from hashlib import sha256
from typing import TYPE_CHECKING, Final

from raftoral.system.at_fork import close_in_forks
from raftoral.transactions.database import SQLITE

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.transactions.database import Database

COMMIT_S: Final = 0.002
"""The first wait for the commit of a row whose hint was sent at its insert. Each further wait is twice as long."""

EMPTY_POLLS_PER_S: Final = 20
EMPTY_POLLS_BURST: Final = 10
"""The limit of the hinted polls that deliver nothing."""

HINTS_READ_MAX: Final = 1_000
"""How many queued hints are discarded at once, so that a flood cannot keep the loop busy."""


def _is_supported(database: Database) -> bool:
    """Return whether hints are used for a database.

    They are not used for SQLite. There, a transaction fails if another connection writes between its first read and its
    first write. A relay that marks the row as delivered at once would often do that to the caller's next transaction.
    """
    return sys.platform == "linux" and database.vendor != SQLITE


def _socket_name(database: Database, *, for_tasks: bool) -> str | None:
    """Return the address of an outbox's socket, or None. The leading zero byte selects the abstract namespace."""
    # `hint_address` is the server and the database as the settings name them, so both sides compute the same name.
    if not (_is_supported(database) and (address := database.hint_address)):
        return None
    outbox = ascii((address, database.plain_name("outbox"), for_tasks))
    return f"\0raftoral-outbox-{sha256(outbox.encode()).hexdigest()[:32]}"


def send(database: Database, *, for_tasks: bool = False) -> None:
    """Send a hint to the relay of workflows, or to that of Django's tasks. This never blocks or raises."""
    with suppress(Exception):  # No relay listens, its queue is full, or a sandbox forbids sockets.
        if name := _socket_name(database, for_tasks=for_tasks):
            # Test suites replace `socket.socket` to detect use of the network, which this is not.
            with closing(socket.SocketType(socket.AF_UNIX, socket.SOCK_DGRAM)) as sender:
                sender.setblocking(False)
                sender.sendto(b"", name)


class Listener:
    """The pauses between one relay's polls. Of several relays on a machine, one at a time gets the hints."""

    def __init__(self, database: Callable[[], Database], *, for_tasks: bool = False) -> None:
        self._database, self._for_tasks = database, for_tasks
        self._loop = asyncio.get_running_loop()
        self._socket: socket.socket | None = None
        self._commit_s = math.inf
        """The last wait for the commit of a hinted row; infinite if none is expected."""
        self._spent_until = -math.inf
        """The rate limit's clock. Each hinted poll moves it on by 1/`EMPTY_POLLS_PER_S` s, and a delivery resets it."""

    async def pause(self, seconds: float) -> None:
        """Wait for ``seconds``, or less after a hint. The relay passes zero if its last poll has delivered rows."""
        listening = self._socket or self._listen()
        # After a delivery no hinted row is expected any more, and the rate limit starts afresh. Without a socket there
        # are no hints, so this is a plain sleep.
        if not seconds or listening is None:
            self._commit_s, self._spent_until = math.inf, -math.inf
            await asyncio.sleep(seconds)
            return
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._wait_for_rate_limit()
                await self._wait_for_row(listening, seconds)
                self._spent_until = (
                    max(self._spent_until, self._loop.time()) + 1 / EMPTY_POLLS_PER_S
                )

    async def _wait_for_rate_limit(self) -> None:
        """Wait until the limit on empty polls allows another one."""
        # Each hinted poll puts `_spent_until` 50 ms further ahead. It may be ahead by half a second, which allows the
        # burst. Beyond that, wait for the excess.
        wait_s = self._spent_until - EMPTY_POLLS_BURST / EMPTY_POLLS_PER_S - self._loop.time()
        if wait_s > 0:
            await asyncio.sleep(wait_s)

    async def _wait_for_row(self, listening: socket.socket, poll_s: float) -> None:
        """Return after a hint, or when the row of an earlier hint may have been committed."""
        # While a hinted row is expected, time out at doubling intervals, until those reach the relay's own.
        self._commit_s *= 2
        try:
            async with asyncio.timeout(self._commit_s if self._commit_s < poll_s else None):
                await self._loop.sock_recv(listening, 1)
        except TimeoutError:
            return
        # With SQLAlchemy, the hinted row may not be committed yet. So start the doubling waits.
        if self._database().hints_before_commit:
            self._commit_s = COMMIT_S
            await asyncio.sleep(COMMIT_S)
        # One poll serves all hints that have arrived.
        with suppress(BlockingIOError):
            for _ in range(HINTS_READ_MAX):
                listening.recv(1)

    def _listen(self) -> socket.socket | None:
        """Try to bind the outbox's socket, and return it or None. Each pause tries again until that succeeds."""
        with suppress(Exception), ExitStack() as on_failure:  # Usually, another relay has the name.
            if name := _socket_name(self._database(), for_tasks=self._for_tasks):
                listening = on_failure.enter_context(
                    socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
                )
                listening.setblocking(False)
                listening.bind(name)
                # A forked child would keep the name bound after this process has ended.
                close_in_forks(listening.fileno())
                # All went well, so keep the socket open.
                on_failure.pop_all()
                self._socket = listening
        return self._socket

    def close(self) -> None:
        """Leave the hints to another relay."""
        if self._socket is not None:
            self._socket.close()
