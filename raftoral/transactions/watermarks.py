"""Reports how far an outbox is delivered, for the nodes that cannot read it.

The *outbox* is a table in which the application commits signals, and a *relay* delivers them in *passes*. Suppose that
only workers can reach that database. A signal is committed at 11:59, and its timeout is due at 12:00 on a node, which
cannot look for pending rows. So after a pass, the relay reports a *watermark*: the time until which it has delivered
every signal. The timer fires once that has reached 12:00 (`raftoral.runtime.transactions.remote_outboxes`).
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
"""The shortest time between two reports. A busy relay makes passes far more often."""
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
            # Rows are left pending. But only signals hold up a timer, and none of a run whose row waits with an
            # error. A node that has the outbox follows the same rule.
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
