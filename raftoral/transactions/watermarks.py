"""Reports how far an outbox is delivered, for the nodes that lack it.

`raftoral.runtime.transactions.remote_outboxes` has the case.
"""

from __future__ import annotations

import time
from pathlib import PurePath
from typing import TYPE_CHECKING, Final
from urllib.parse import quote

from raftoral.errors import RaftoralError
from raftoral.machines.cluster.outbox_relays import NAME_LENGTH_MAX, NAME_PREFIX
from raftoral.transactions import outbox

if TYPE_CHECKING:
    from raftoral.runtime.node import Local
    from raftoral.transactions.background_calls import BackgroundCaller, Source
    from raftoral.transactions.database import Database

EVERY_S: Final = 0.2
"""A busy relay makes many more passes than this."""
AFTER_ERROR_S: Final = 2.0


def name_of(database: Database) -> str:
    """Return the name of an outbox. It leaves out the host, since a server has many names."""
    table = database.plain_name("outbox").rpartition(".")[2]
    name = f"{PurePath(database.database_name).name}.{table}"
    return (NAME_PREFIX + quote(name, errors="backslashreplace"))[:NAME_LENGTH_MAX]


class Watermark:
    """The reports of one relay."""

    def __init__(self, node: Local, source: Source, caller: BackgroundCaller) -> None:
        self._node, self._source, self._caller = node, source, caller
        self._next_at = 0.0

    async def report(self, done_until: int, started_at: int) -> None:
        """Report a pass that began at ``started_at``, and left no row pending that is older than ``done_until``."""
        if time.monotonic() < self._next_at:
            return
        if done_until < started_at:
            # A row that waits with an error holds up no timer on a node that has the outbox, and must not here either.
            first, has_all_runs = await self._caller.execute(outbox.first_signals, ())
            done_until = min([started_at, *first.values()]) if has_all_runs else done_until
        name, pause_s = name_of(self._source.database()), EVERY_S
        try:
            await self._node.with_receipts(lambda each: each.report_watermark(name, done_until - 1))
        except (
            RaftoralError
        ):  # Delivery goes on, also if the node has release 2.0, and refuses this.
            pause_s = AFTER_ERROR_S
        self._next_at = time.monotonic() + pause_s
