"""Keeps a cluster from delivering an outbox whose receipts name only other clusters.

The *outbox* is a table in which the application commits starts and signals. Each delivered row gets a *receipt*, which
names the cluster. Suppose that a node loses its data folder, and starts as a new, empty cluster. It would take the
pending signals of runs that it lacks, and refuse them. The same happens to a cluster that was given another
installation's database.

So a cluster has a *standing* for each outbox, which `raftoral.machines.cluster.outbox_claims` stores:

    UNKNOWN   No receipt decides, and there has been nothing to deliver.
    OWN       The cluster delivers it, whatever the receipts say later.
    HELD      The receipts name only other clusters. Nothing is delivered until that changes, or an operator
              runs `raftoral reopen`.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Final

from raftoral.ids import SCRATCH_CLUSTER
from raftoral.machines.cluster.outbox_claims import HELD, OWN, UNKNOWN
from raftoral.runtime.transactions.lost_rows import split_receiver
from raftoral.transactions import outbox

if TYPE_CHECKING:
    from raftoral.runtime.node import Local
    from raftoral.transactions.background_calls import BackgroundCaller, Source

SCAN_EVERY_S: Final = 10.0
"""How often the receipts of a held outbox are read again."""


class OutboxClaim:
    """Whether one process may deliver one outbox. Once it may, this makes no further calls."""

    def __init__(self, node: Local, source: Source) -> None:
        self._node, self._source = node, source
        self.forget()

    def forget(self) -> None:
        """Start without a decision. A worker process calls this again if its cluster is replaced while it runs."""
        self._standing: str | None = None
        """What the cluster said at the last check; None before the first."""
        self._scan_at = 0.0
        """The monotonic time at which the receipts of a held outbox are read again."""

    @property
    def is_held(self) -> bool:
        """Whether the last check has found the outbox to be another cluster's."""
        return self._standing == HELD

    async def check(self, caller: BackgroundCaller, *, has_rows: bool) -> bool:
        """Return whether this cluster may use the outbox. ``has_rows`` says that there are rows to deliver."""
        # `OWN` is final. And if an earlier check has left the outbox undecided, there is no need to ask again until it
        # has rows to deliver.
        if self._standing == OWN or (self._standing == UNKNOWN and not has_rows):
            return True
        # Another process or an operator may have decided meanwhile. Reporting `UNKNOWN` only reads the stored standing.
        standing = await self._report(UNKNOWN)
        if standing == UNKNOWN or (standing == HELD and time.monotonic() >= self._scan_at):
            finding = await self._read_receipts(caller)
            # No receipt decides. The cluster claims the outbox if it is about to deliver from it. It also claims a held
            # one, since the receipts for which it was held are gone.
            if finding == UNKNOWN and (has_rows or standing != UNKNOWN):
                finding = OWN
            standing = await self._report(finding)
            self._scan_at = time.monotonic() + SCAN_EVERY_S
        self._standing = standing
        return standing != HELD

    async def _report(self, finding: str) -> str:
        """Report what this process has found, and return the standing that the cluster has stored."""
        database = self._source.database()
        # The cluster identifies the outbox by `table`: the server and database as the settings name them
        # (`hint_address`), and the table's name. It shows `label` to operators. Both are escaped, so that they can be
        # encoded whatever characters the settings have.
        table = ascii(f"{database.hint_address} {database.plain_name('outbox')}")
        label = database.label.encode("utf-8", "backslashreplace").decode()
        # `with_receipts` calls a function with the node's service for outboxes.
        return await self._node.with_receipts(
            lambda service: service.claim_outbox(table, label, finding)
        )

    async def _read_receipts(self, caller: BackgroundCaller) -> str:
        """Return the standing that follows from the receipts in the table."""
        # A receipt names its *receiver*: the id of a cluster, perhaps followed by one of its Raft groups.
        receivers = [receiver for receiver, *_ in await caller.execute(outbox.receivers)]
        clusters = {cluster for cluster, *_ in map(split_receiver, receivers)}
        if not clusters:
            return UNKNOWN
        if await self._node.with_receipts(lambda service: service.cluster()) in clusters:
            return OWN
        # Suppose that a backup is restored twice, as cluster B and later as cluster C. B may have replaced all receipts
        # with its own, yet the outbox is C's as well. So other clusters' receipts prove nothing against a restored
        # cluster, which is one that has `restores`. It has its own protection: it waits for an operator to reopen it.
        if await self._node.with_receipts(lambda service: service.restores()):
            return OWN
        # The id of a cluster for development or tests starts with `SCRATCH_CLUSTER`. If only such clusters have
        # delivered from this outbox, that is no reason to hold it.
        return UNKNOWN if all(each.startswith(SCRATCH_CLUSTER) for each in clusters) else HELD
