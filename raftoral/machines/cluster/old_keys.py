"""Records that a lost cluster may have sent the idempotency keys of release 2.0, which were not escaped.

A backup is taken on release 2.0. Then the run ``pay-Müller`` starts, and charges a card under the key
``pay-Müller/0/charge``. The cluster is lost, and restored by this release. The shop repeats its start, which is safe
as long as the key stays the same. But a new run sends ``pay-M%C3%BCller/0/charge``, so the card is charged again.

The run cannot simply send the old key: the lost cluster may have finished its upgrade after the backup, and then it has
sent the new one. Only a person can look that up. So a run that may repeat lost work parks before a step whose key has
two forms (`raftoral.owner.advancing`).

Storage key, in group 0: ``Ok`` has the time of the last restore of a backup with the old keys, or 0 if there was none.
Only this release writes it, at each restore.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftoral.formats import supports
from raftoral.machines import keyspace
from raftoral.machines.cluster import management, reopening

if TYPE_CHECKING:
    from raftoral.kv import Reader, Transaction
    from raftoral.machines.records.runs import Run

KEY: Final = b"Ok"


def record_restore(txn: Transaction, now: int) -> None:
    """Update the record in the state of a backup, before that gets this release's format."""
    has_old_keys = not supports(management.cluster_format(txn), "rules_7")
    # If a restored cluster is lost in turn, the work of the first lost cluster may still be repeated.
    at = now if has_old_keys else restored_at(txn, reopening.read(txn).at)
    txn.put(KEY, keyspace.u64(at))


def restored_at(reader: Reader, any_restore_at: int) -> int:
    """Return when a backup with the old keys was last restored, or 0 if none was.

    ``any_restore_at`` is the time of the last restore, or 0. Without a record, an earlier release has made that one.
    """
    stored = reader.get(KEY)
    return any_restore_at if stored is None else keyspace.number_of(stored)


def may_repeat_work(run: Run, at: int) -> bool:
    """Return whether a run may repeat what the lost cluster did, if `restored_at` has returned ``at``.

    A start that the application repeats looks like a new one. It counts for as long as the lost cluster would have
    recognized its id.
    """
    return at > 0 and (run.restored or run.started_at <= at + max(run.retention, run.id_retention))
