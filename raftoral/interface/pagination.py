"""Pages of runs, and the cursors that mark where the next page starts.

A cursor holds the id of a page's last run, and its start time when it was listed. The id alone does not mark a
position, because the run may be restarted or deleted before the next page is read.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple, TypeVar

from raftoral.ids import Millis, RunId
from raftoral.interface.views import RunView

V = TypeVar("V", bound=RunView)

CURSORS_MAX: Final = 256

_CURSOR: Final = re.compile(r"([0-9]{1,15})/at/(.+)")
"""Such as ``1790000000000/at/order-1``. No run id matches: the second segment of a child's id is a number."""


class Place(NamedTuple):
    """A position in the list of runs: a run's start time and id."""

    started_at: Millis
    run_id: RunId


def cursor_of(run: RunView) -> str:
    """Return the value of ``after`` that continues a list after this run."""
    return f"{run.started_at}/at/{run.id}"


def parse_cursor(after: str) -> Place | None:
    """Parse a cursor. Returns None if ``after`` is a run id instead."""
    match = _CURSOR.fullmatch(after)
    if match is None:
        return None
    started_at, run_id = match.groups()
    return Place(Millis(int(started_at)), RunId(run_id))


class Page(list[V]):
    """A list of runs, newest first."""

    @property
    def after(self) -> str | None:
        """The cursor for the next page; None if this one is empty."""
        return cursor_of(self[-1]) if self else None


class Cursors:
    """The cursors of a caller's most recent pages, for code that passes the last run's id as ``after``."""

    def __init__(self) -> None:
        # Maps the filters of a list (as text) and the id of a page's last run to that page's cursor, oldest first.
        self._cursors: dict[tuple[str, str], str] = {}

    def find(self, filters: str, after: str) -> str:
        """Return the cursor of the page that ended with run ``after``; if there is none, return ``after``."""
        return self._cursors.get((filters, after), after)

    def record(self, filters: str, page: Page[RunView]) -> None:
        """Record where a page ends, and drop older cursors for its runs."""
        # A run that is listed again may have been restarted, and its earlier cursor would then mark another position.
        for run in page:
            self._cursors.pop((filters, run.id), None)
        if page:
            self._cursors[filters, page[-1].id] = cursor_of(page[-1])
        # Keep the newest `CURSORS_MAX`.
        for key in [*self._cursors][:-CURSORS_MAX]:
            self._cursors.pop(key, None)
