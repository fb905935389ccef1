"""Records until when a restored cluster may repeat work that was done under the idempotency keys of release 2.0.

An *idempotency key* lets another service recognize a repeated step. Release 2.0 put a run's id into it as it is, and
later releases escape the id. Suppose that a backup is taken on release 2.0. Then a shop starts the run ``pay-Müller``,
which charges a card under the key ``pay-Müller/0/charge``. The cluster is lost, and this release restores the backup.
The shop repeats its start, which is safe as long as the key stays the same. But a new run sends
``pay-M%C3%BCller/0/charge``, so the card is charged again.

The run cannot simply send the old key: the lost cluster may have finished its upgrade after the backup, and then it has
sent the new one. Only a person can look that up. So a run that may repeat lost work stops and waits for an operator
before a step whose key has two forms (`raftoral.owner.advancing`).

Which runs may repeat lost work? The restore marks those that are in the backup. But the shop's run is not, and looks
like any new run. So every run that starts before a *deadline* is suspect too. This module stores that deadline under
`KEY`, in the Raft group that has the cluster's own state. It is 0 if no backup with the old keys was restored.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftoral.formats import supports
from raftoral.machines import keyspace
from raftoral.machines.cluster import management, reopening
from raftoral.machines.commands import ID_RETENTION_MS

if TYPE_CHECKING:
    from raftoral.kv import Reader, Transaction

KEY: Final = b"Ok"


def record_restore(txn: Transaction, taken_at: int, now: int) -> None:
    """Store the deadline while a backup from ``taken_at`` is restored. ``txn`` must still have the backup's format."""
    # A cluster supports "rules_7" once it has finished its upgrade from 2.0. From then on, new runs escape their keys.
    had_finished_upgrade = supports(management.cluster_format(txn), "rules_7")
    if had_finished_upgrade:
        # This restore needs no deadline of its own. But the lost cluster may itself have been restored from a backup of
        # release 2.0, and that deadline still holds. `reopening` has the time at which it resumed work, or 0.
        until = deadline(txn, reopening.read(txn).at)
    else:
        # By default, a cluster recognizes a repeated start for 30 days, so a caller may repeat one that long.
        # Its run may then sleep for a day, and start a child, which is a new run too. The lost cluster can have started
        # that child only if a day has passed between the backup and the restore. So the backup's age is added.
        backup_age = max(now - taken_at, 0)
        until = now + ID_RETENTION_MS + backup_age
    txn.put(KEY, keyspace.u64(until))


def deadline(reader: Reader, restored_at: int) -> int:
    """Return until when a new run may repeat work that was done under the old keys; 0 if no run can.

    ``restored_at`` is the time of the last restore, or 0 if there was none.
    """
    if (stored := reader.get(KEY)) is not None:
        return keyspace.number_of(stored)
    # This release stores a deadline at each restore. So if there was a restore, an earlier release has made it, and the
    # lost cluster has used the old keys.
    return restored_at + ID_RETENTION_MS if restored_at else 0
