"""Reports how far an outbox is delivered, for the nodes that cannot read it.

The *outbox* is a table in which the application commits signals, and a *relay* delivers them in *passes*. Suppose that
only workers can reach that database. A signal is committed at 11:59, and its timeout is due at 12:00 on a node, which
cannot look for pending rows. So after a pass, the relay reports a *watermark*: the time until which it has delivered
every signal. The timer fires once that has reached 12:00 (`raftoral.runtime.transactions.remote_outboxes`).

Two shards may both have a database `shop`, and the watermark of one says nothing about the other. Addresses cannot tell
them apart, since one server has many. So an outbox is named after what identifies its server, and then the address:

    outbox:shop.raftoral_outbox@3fa9c102/81d07e55

Watermarks count for all addresses of a server. Its identity changes in a restart or a failover, and no run must then
wait for the old one. So a relay that finds a new identity replaces the outbox that had its address. If another relay
finds its own record gone although its server is the same, it adds that again, so that both stay on record.
"""

from __future__ import annotations

import time
from hashlib import sha256
from pathlib import Path, PurePath
from typing import TYPE_CHECKING, Final
from urllib.parse import quote

from raftoral.errors import RaftoralError
from raftoral.machines.cluster.outbox_relays import NAME_LENGTH_MAX, NAME_PREFIX
from raftoral.runtime.transactions.remote_outboxes import ADD, IF_RECORDED, REPLACE
from raftoral.transactions import outbox
from raftoral.transactions.database import MYSQL, POSTGRESQL, schema_of

if TYPE_CHECKING:
    from raftoral.runtime.node import Local
    from raftoral.transactions.background_calls import BackgroundCaller
    from raftoral.transactions.database import Database

EVERY_S: Final = 0.2
"""The shortest time between two reports. A busy relay makes passes far more often."""
AFTER_ERROR_S: Final = 2.0
"""The time until the next report after one has failed."""
IDENTIFY_EVERY_S: Final = 5.0
"""How often a relay asks its server for its identity, to notice a restart or a failover."""


def name_of(database: Database) -> str:
    """Return the name under which an outbox is recorded."""
    table = database.plain_name("outbox").rpartition(".")[2]
    name = quote(
        f"{PurePath(database.database_name).name}.{table}", safe="", errors="backslashreplace"
    )
    # The name ends in `@SERVER/ADDRESS`, two digests. `hint_address` is the host, port and database as the settings
    # spell them.
    server = _digest([_server_of(database), schema_of(database, "outbox")])
    suffix = f"@{server}/{_digest([database.hint_address, database.database_name])}"
    return (NAME_PREFIX + name)[: NAME_LENGTH_MAX - len(suffix)] + suffix


def _digest(value: object) -> str:
    return sha256(ascii(value).encode()).hexdigest()[:8]


def _server_of(database: Database) -> object:
    """Return something that is equal for all connections to one server, and that needs no privilege."""
    if database.vendor == POSTGRESQL:
        # The time at which the server started.
        return database.execute(
            "SELECT CAST(EXTRACT(EPOCH FROM pg_postmaster_start_time()) AS text)"
        ).rows[0][0]
    if database.vendor == MYSQL:
        return [*map(str, database.execute("SELECT @@hostname, @@port").rows[0])]
    # Containers may mount one file of SQLite under different paths, so use its inode.
    path = Path(database.database_name)
    return path.stat().st_ino if path.is_file() else ""


class Watermark:
    """The reports of one relay."""

    def __init__(self, node: Local, caller: BackgroundCaller) -> None:
        self._node, self._caller = node, caller
        self._next_at = 0.0
        """The monotonic time before which no report is sent."""
        self._name = ""
        """The outbox's name as `name_of` last returned it."""
        self._recorded = ""
        """The name that this relay has last put on record."""
        self._identify_at = 0.0
        """The monotonic time at which `name_of` is called again."""

    async def report(self, done_until: int, started_at: int) -> None:
        """Report a pass that began at ``started_at``, and left no row pending that is older than ``done_until``."""
        if time.monotonic() < self._next_at:
            return
        if done_until < started_at:
            # Rows are left pending, but only signals hold up a timer. So try to move the watermark up to the oldest
            # pending signal. `first` has that time for each run, except for runs with a row that has failed and may
            # wait indefinitely. With a backlog, `has_all_runs` is false, and `first` proves nothing.
            first, has_all_runs = await self._caller.execute(outbox.first_signals, ())
            done_until = min([started_at, *first.values()]) if has_all_runs else done_until
        pause_s = EVERY_S
        try:
            # Usually the cluster has our name on record, and one report is enough (`IF_RECORDED`). If it has not, or
            # the name is due for a check, ask the server for its identity. An unchanged name is only put on record
            # again (`ADD`). A new name replaces the outbox that had this address (`REPLACE`).
            is_fresh = time.monotonic() < self._identify_at
            if not (is_fresh and await self._send(done_until, IF_RECORDED)):
                self._name = await self._caller.execute(name_of)
                await self._send(done_until, ADD if self._name == self._recorded else REPLACE)
                self._recorded, self._identify_at = self._name, time.monotonic() + IDENTIFY_EVERY_S
        except RaftoralError:
            # A failed report must not stop the delivery.
            pause_s = AFTER_ERROR_S
        self._next_at = time.monotonic() + pause_s

    async def _send(self, done_until: int, how: str) -> bool:
        """Report a watermark, and return whether the outbox is on record. ``how`` says what to do if it is not."""
        # A row of the millisecond `done_until` may still be pending, so report the one before. `with_receipts` calls
        # the function with the node's service for outboxes, or in a worker with the client that forwards to it.
        return await self._node.with_receipts(
            lambda each: each.report_watermark(self._name, done_until - 1, how)
        )
