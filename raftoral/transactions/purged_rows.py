"""Remembers how far the table of results had been purged before a cluster was restored from a backup.

A transactional step commits a row to the *table of results*, together with its own changes. The row shows that the step
was done, and a *purge* deletes it when it is old. The table is in the application's database, so it survives the loss
of the Raftoral cluster, and does not go back to the backup.

Suppose that the backup has transfer-7 before its debit. The original, *lost* cluster went on to complete that run, and
later purged its rows. The restored run finds no row for its debit, although that was done. To know whether a missing
row proves anything, it needs the lost cluster's *cut-off*: the time up to which rows may have been deleted.

Each purge notes its cut-off in the *marker*, a special row of the table. So the restored cluster's own purges overwrite
the lost cluster's cut-off. Theirs is no reason for doubt, since a cluster keeps the rows of the steps that it may still
attempt. So `save_cut_off` makes a copy. The marker has no columns of its own, and borrows those of a step's row:

    column       in the marker
    generation   the time of the last purge
    created_at   the newest cut-off of any purge
    arguments    the copy of the lost cluster's cut-off, as text
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.transactions.missing_rows import MARKER

if TYPE_CHECKING:
    from raftoral.transactions.database import Database


def lost_cut_off(database: Database, restored_at: int) -> int:
    """Return the newest cut-off of the purges from before the restore; 0 if none is recorded."""
    # `execute` replaces `{results}` and `{key}` by the quoted names of the table and its key column.
    sql = "SELECT generation, created_at, arguments FROM {results} WHERE {key} = :key"
    # The query returns one row, or none if the table has no marker.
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
    # The table does not exist, or is from an earlier release and has yet to get this column.
    if "arguments" not in database.columns("results"):
        return
    with database.autocommit():
        if (cut_off := lost_cut_off(database, restored_at)) > since:
            sql = "UPDATE {results} SET arguments = :arguments WHERE {key} = :key"
            database.execute(sql, key=MARKER, arguments=str(cut_off))
