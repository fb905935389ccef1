"""Tells a restored cluster up to when the lost one has purged the table of results.

A step without a row may then have been done. The marker of `raftoral.transactions.missing_rows` has the newest
cut-off of any purge, but the restored cluster's own purges delete no row that it needs. So before those, it copies the
lost cluster's cut-off into the marker's column ``arguments``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.transactions.missing_rows import MARKER

if TYPE_CHECKING:
    from raftoral.transactions.database import Database


def lost_cut_off(database: Database, restored_at: int) -> int:
    """Return the newest cut-off of the purges from before the restore; 0 if none is recorded."""
    sql = "SELECT generation, created_at, arguments FROM {results} WHERE {key} = :key"
    for purged_at, cut_off, saved in database.execute(sql, key=MARKER).rows:
        return int(cut_off if purged_at <= restored_at else saved or 0)
    return 0


def save_cut_off(database: Database, since: int, restored_at: int) -> None:
    """Keep `lost_cut_off` for later, if it is after ``since``."""
    if "arguments" not in database.columns("results"):
        return
    with database.autocommit():
        if (cut_off := lost_cut_off(database, restored_at)) > since:
            sql = "UPDATE {results} SET arguments = :arguments WHERE {key} = :key"
            database.execute(sql, key=MARKER, arguments=str(cut_off))
