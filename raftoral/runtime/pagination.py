"""Pages of runs, and the cursors that say where the next one starts.

A cursor holds the start time that the last run of a page had when it was listed. That run may be started again
or removed before the next page is read, so its id alone does not mark a place in the list.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple, TypeVar

from raftoral.ids import Millis, RunId
from raftoral.runtime.views import RunView

V = TypeVar("V", bound=RunView)

REMEMBERED_MAX: Final = 256

_CURSOR: Final = re.compile(r"([0-9]{1,15})/at/(.+)")
"""No run id looks like this: the second segment of a child's id is a number."""


class Place(NamedTuple):
    """A place in the list of runs: when a run started, and its id."""

    started_at: Millis
    run_id: RunId


def cursor_of(run: RunView) -> str:
    """Return the value of ``after`` that continues a list behind this run."""
    return f"{run.started_at}/at/{run.id}"


def place_of(after: str) -> Place | None:
    """Return the place that a cursor names; None if ``after`` is a run id."""
    found = _CURSOR.fullmatch(after)
    return None if found is None else Place(Millis(int(found[1])), RunId(found[2]))


class Page(list[V]):
    """A list of runs, newest first."""

    @property
    def after(self) -> str | None:
        """The cursor for the next page; None if this one is empty."""
        return cursor_of(self[-1]) if self else None


class Cursors:
    """The cursors of the pages that one caller has read last, for code that pages by the last run's id."""

    def __init__(self) -> None:
        self._known: dict[tuple[str, str], str] = {}

    def find(self, filters: str, after: str) -> str:
        """Return the cursor of the page that ended with the run ``after``, or else ``after``."""
        return self._known.get((filters, after), after)

    def note(self, filters: str, page: Page[RunView]) -> None:
        """Remember where a page ends, and forget older places of its runs."""
        for run in page:
            self._known.pop((filters, run.id), None)
        if page:
            self._known[filters, page[-1].id] = cursor_of(page[-1])
        for key in [*self._known][:-REMEMBERED_MAX]:
            self._known.pop(key, None)
