"""Records up to when the table of results was purged before a restore.

A cluster is restored from an old backup, in which transfer-7 has yet to debit. The original, *lost* cluster had
completed that run, and has since purged its rows. The restored run finds no row for its debit, although that was done.
So it must know the lost cluster's *cut-off*: the time up to which rows may have been deleted.

The *marker*, a special row of the table (`raftoral.transactions.missing_rows`), has the newest cut-off of any purge.
But the restored cluster's own purges raise that, although they delete no row that it needs. So the lost cluster's
cut-off is first copied into the marker's column ``arguments``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.transactions.missing_rows import MARKER

if TYPE_CHECKING:
    from raftoral.transactions.database import Database


def lost_cut_off(database: Database, restored_at: int) -> int:
    """Return the newest cut-off of the purges from before the restore; 0 if none is recorded."""
    # The marker reuses the columns of a step's row: `generation` is the time of the last purge, and `created_at` the
    # newest cut-off. `execute` replaces `{results}` and `{key}` by the quoted names of the table and its key column.
    sql = "SELECT generation, created_at, arguments FROM {results} WHERE {key} = :key"
    for last_purge_at, newest_cut_off, saved_cut_off in database.execute(sql, key=MARKER).rows:
        if last_purge_at <= restored_at:
            return int(newest_cut_off)
        # The restored cluster has purged too, so `newest_cut_off` may be its own. The copy is NULL if none was saved.
        return int(saved_cut_off or 0)
    return 0


def save_cut_off(database: Database, since: int, restored_at: int) -> None:
    """Copy `lost_cut_off` into the marker, if it is after the backup's time ``since``.

    An earlier cut-off has deleted no row from after the backup.
    """
    if "arguments" not in database.columns("results"):  # The table is missing or unmigrated.
        return
    with database.autocommit():
        if (cut_off := lost_cut_off(database, restored_at)) > since:
            sql = "UPDATE {results} SET arguments = :arguments WHERE {key} = :key"
            database.execute(sql, key=MARKER, arguments=str(cut_off))
