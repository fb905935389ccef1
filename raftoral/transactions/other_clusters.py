"""Notices that another cluster is delivering the same outbox, and warns of that.

The *outbox* is a table in which the application commits starts and signals. Suppose that a second machine is set up
without `join`, and so forms its own cluster on the same database. Each row may then reach either cluster or both: an
order starts twice, or its signal goes to the cluster that lacks it.

A delivered row gets a *receipt*, whose *receiver* names the cluster. Old receipts of other clusters are normal, as
after a restore. So the *relay*, which delivers the rows, reads the newest receipts regularly, and only those that have
appeared since its last reading count.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Final

from raftoral.runtime.transactions.database_notes import SHARED_OUTBOX, Note
from raftoral.runtime.transactions.lost_rows import split_receiver
from raftoral.transactions import outbox
from raftoral.transactions.database import log

if TYPE_CHECKING:
    from raftoral.transactions.background_calls import BackgroundCaller

ARRIVING_S: Final = 600.0
"""How long a cluster counts as running after its last new receipt."""

_SHARED_REMEDY: Final = (
    "Each row may reach either cluster or both, so runs start twice or miss their signals. Stop one cluster, and let "
    "its machines `join` the other; or give it its own database"
)


class OtherClusters:
    """What one outbox shows of other clusters than the one that its relay delivers to."""

    def __init__(self) -> None:
        self.start_over("", 0)

    def start_over(self, cluster: str, restored_at: int) -> None:
        """Forget what was seen, and watch for other clusters than ``cluster``, which was restored at ``restored_at``.

        A worker process may keep running while its cluster is replaced. Its relay then calls this with the new one.
        """
        self._cluster, self._restored_at = cluster, restored_at
        self._latest: dict[int, str] | None = None
        """The receivers of the newest delivered rows at the last poll, by id."""
        self._arrived_at: dict[str, float] = {}
        """For each other cluster, the monotonic time at which a new receipt of it was last seen."""

    async def poll(self, caller: BackgroundCaller) -> bool:
        """Return whether another cluster has received rows since the last call. This reads only the newest rows."""
        # Each row is (id, receiver, time of delivery).
        rows = await caller.execute(outbox.latest_receipts)
        before, self._latest = self._latest, {id: receiver for id, receiver, _ in rows}
        if before is None:  # The first reading cannot tell new receipts from old ones.
            return False
        # If the last reading was a full page, the rows below it were not seen, so their receipts may be old.
        oldest = min(before) if len(before) == outbox.BATCH else 0
        # The cluster from which a backup came counts too, if it has received a row since the restore.
        new_receivers = {
            receiver
            for id, receiver, at in rows
            if receiver and id > oldest and before.get(id) != receiver and at > self._restored_at
        }
        # A receiver is a cluster's id, perhaps followed by a Raft group, which does not matter here.
        others = {cluster for cluster, _ in map(split_receiver, new_receivers)} - {self._cluster}
        for each in others - self._running():
            log.error(
                "another cluster, %s, is receiving rows of this outbox. %s", each, _SHARED_REMEDY
            )
        self._arrived_at |= dict.fromkeys(others, time.monotonic())
        return bool(others)

    def _running(self) -> set[str]:
        return {each for each, at in self._arrived_at.items() if time.monotonic() < at + ARRIVING_S}

    def notes(self, label: str) -> list[Note]:
        """Return what `raftoral doctor` should say of the database ``label``."""
        if not (running := ", ".join(sorted(self._running()))):
            return []
        text = f"the outbox of the database {label} is also being delivered to another cluster: {running}"
        return [Note(SHARED_OUTBOX, text, _SHARED_REMEDY)]
