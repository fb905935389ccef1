"""Notices the receipts of other clusters in an outbox.

Old ones mean that the application has lost its runs, or has discarded them. New ones mean that two clusters deliver
this outbox, so that a row may reach both.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Final

from raftoral.runtime.control.database_notes import OTHER_CLUSTER, SHARED_OUTBOX, Note
from raftoral.runtime.control.lost_rows import split_receiver
from raftoral.transactions import outbox
from raftoral.transactions.database import log

if TYPE_CHECKING:
    from raftoral.runtime.control.lost_rows import Restores
    from raftoral.transactions.background_calls import BackgroundCaller

ARRIVING_S: Final = 600.0
"""How long a cluster counts as running after its last new receipt."""

_SHARED_REMEDY: Final = (
    "Each row may reach either cluster or both, so runs start twice or miss their signals. Stop one cluster, and let "
    "its machines `join` the other; or give it its own database"
)
_OTHER_REMEDY: Final = (
    "If that was this application, mount its data folder or restore a backup, and keep the rows: a restored cluster "
    "delivers them again. If you have discarded it on purpose, set the `cluster_id` of its rows to NULL"
)


class OtherClusters:
    """What one outbox shows of other clusters than the one that its relay delivers to."""

    def __init__(self) -> None:
        self.start_over("", None, 0)

    def start_over(self, cluster: str, restores: Restores | None, restored_at: int) -> None:
        """Forget all findings, because the relay has met its cluster. A worker can outlive one."""
        self._cluster, self._restored_at = cluster, restored_at
        sources = restores.sources if restores else ()
        self._own = {cluster, *(each for group in sources for each in group)}
        self._latest: dict[int, str] | None = None
        """The receivers of the newest delivered rows at the last poll, by id."""
        self._arrived_at: dict[str, float] = {}
        self._found: dict[str, int] = {}
        """The other clusters of the last scan, each with one of its rows. The scan holds while those are unchanged."""
        self._needs_scan = True

    async def poll(self, caller: BackgroundCaller) -> bool:
        """Return whether another cluster has received rows since the last call. This reads only the newest rows."""
        rows = await caller.execute(outbox.latest_receipts)
        before, self._latest = self._latest, {id: receiver for id, receiver, _ in rows}
        if before is None:
            return False
        oldest = min(before) if len(before) == outbox.BATCH else 0
        # Even the cluster of the backup may still be running.
        others = {
            split_receiver(receiver)[0]
            for id, receiver, at in rows
            if receiver and id > oldest and before.get(id) != receiver and at > self._restored_at
        } - {self._cluster}
        for each in others - self._running():
            log.error(
                "another cluster, %s, is receiving rows of this outbox. %s", each, _SHARED_REMEDY
            )
        self._arrived_at |= dict.fromkeys(others, time.monotonic())
        return bool(others)

    def _running(self) -> set[str]:
        return {each for each, at in self._arrived_at.items() if time.monotonic() < at + ARRIVING_S}

    async def notes(self, caller: BackgroundCaller, label: str) -> list[Note]:
        """Return what `raftoral doctor` should say of the database ``label``. This may scan the whole table."""
        where = f"the outbox of the database {label}"
        if running := self._running():
            self._needs_scan = True
            text = (
                f"{where} is also being delivered to another cluster: {', '.join(sorted(running))}"
            )
            return [Note(SHARED_OUTBOX, text, _SHARED_REMEDY)]
        known = self._found
        if known and not await caller.execute(outbox.have_receipts, [*known.values()]):
            self._needs_scan = True
        if self._needs_scan:
            receivers = await caller.execute(outbox.receivers)
            found = ((split_receiver(receiver)[0], id) for receiver, _, id in receivers)
            self._found = {cluster: id for cluster, id in found if cluster not in self._own}
            self._needs_scan = False
        if not self._found:
            return []
        text = f"{where} has rows whose runs this cluster lacks, since another one received them"
        text += f": {', '.join(sorted(self._found))}"
        if self._found.keys() - known.keys():
            log.warning("%s. %s", text, _OTHER_REMEDY)
        return [Note(OTHER_CLUSTER, text, _OTHER_REMEDY)]
