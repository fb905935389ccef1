"""Records that a lost cluster may have sent the idempotency keys of release 2.0, which were not escaped.

A backup is taken on release 2.0. Then the run ``pay-Müller`` starts, and charges a card under the key
``pay-Müller/0/charge``. The cluster is lost, and restored by this release. The shop repeats its start, which is safe
as long as the key stays the same. But a new run sends ``pay-M%C3%BCller/0/charge``, so the card is charged again.

The run cannot simply send the old key: the lost cluster may have finished its upgrade after the backup, and then it has
sent the new one. Only a person can look that up. So a run that may repeat lost work parks before a step whose key has
two forms (`raftoral.owner.advancing`).

Such a run has a restore mark, or looks like a new one, as the shop's does. So all runs count that start before a
deadline. The key ``Ok`` of group 0 has that deadline, or 0 if no backup with the old keys was restored. Only this
release writes it, at each restore.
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
    """Update the record in the state of a backup from ``taken_at``, before that gets this release's format."""
    # A cluster supports "rules_7" once it has finished its upgrade from 2.0. From then on, new runs escape their keys.
    had_finished_upgrade = supports(management.cluster_format(txn), "rules_7")
    if had_finished_upgrade:
        # This restore needs no deadline of its own. But the lost cluster may itself have been restored from a backup of
        # release 2.0, and that deadline still holds. `reopening` has the time at which it resumed work, or 0.
        until = deadline(txn, reopening.read(txn).at)
    else:
        # By default, a cluster recognizes a repeated start for `ID_RETENTION_MS`, so a caller may repeat one that long.
        # Its run may then sleep for a day, and start a child, which is a new run too. The lost cluster can have started
        # that child only if a day has passed between the backup and the restore. So the backup's age is added.
        backup_age = max(now - taken_at, 0)
        until = now + ID_RETENTION_MS + backup_age
    txn.put(KEY, keyspace.u64(until))


def deadline(reader: Reader, restored_at: int) -> int:
    """Return until when a new run may repeat work that was done under the old keys; 0 if no run can.

    ``restored_at`` is the time of the last restore, or 0. Without a record, an earlier release has made that restore.
    """
    if (stored := reader.get(KEY)) is not None:
        return keyspace.number_of(stored)
    return restored_at + ID_RETENTION_MS if restored_at else 0
