"""Keeps the notes about the application's databases that this process and its workers report.

Suppose that a row of the outbox, the application's table of starts and signals, was refused. Only a process with access
to that database can see it (`raftoral.transactions.audit`), and that may be a worker. But `raftoral doctor` can ask any
node. So each such process reports its *notes* to its node, which keeps the latest ones for each table and passes them
on to its peers. `raftoral.runtime.transactions.findings` turns them into the doctor's findings.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftoral.errors import InvalidInput

if TYPE_CHECKING:
    from collections.abc import Sequence

REPORT_EVERY_S: Final = 3.0
EXPIRES_S: Final = 150.0
"""How long a note outlives its last report, since a worker may be gone."""
NOTES_MAX: Final = 20
"""How many notes a node passes on."""
LENGTH_MAX: Final = 5_000
"""The longest text or hint that it passes on."""

SHARED_OUTBOX: Final = "shared_outbox"
MISSING_ROWS: Final = "missing_rows"
UNREPLICATED_STEPS: Final = "unreplicated_steps"
NO_STANDBY: Final = "no_standby"
READ_ONLY_DATABASE: Final = "read_only_database"
READ_ONLY_STEPS: Final = "read_only_steps"
REFUSED_ROWS: Final = "refused_rows"
LATE_SIGNALS: Final = "late_signals"
"""The codes above are the kinds of note. This module only sorts by them; the reporter supplies each note's text."""
WARNINGS: Final = (REFUSED_ROWS, SHARED_OUTBOX, MISSING_ROWS, NO_STANDBY, READ_ONLY_STEPS)
"""The codes that `raftoral doctor` reports as warnings."""
_CODES: Final = ("lost_runs", REFUSED_ROWS, LATE_SIGNALS, SHARED_OUTBOX)
"""The codes that a worker may send."""


class Note(NamedTuple):
    """One note: a code such as `REFUSED_ROWS`, what is wrong, and what to do about it."""

    code: str
    text: str
    hint: str


def checked(row: Any) -> Note:
    """Return the note that a worker has sent. Raises `InvalidInput`."""
    match row:
        case [str(code), str(text), str(hint)] if code in _CODES:
            return Note(code, text, hint)
        case _:
            raise InvalidInput("this is no note about a database")


class DatabaseNotes:
    """The latest notes about each table. Call all methods on the node's loop."""

    def __init__(self) -> None:
        self._reports: dict[str, tuple[float, Sequence[Note]]] = {}
        """For each table, when its notes expire, and the notes."""

    def replace(self, table: str, notes: Sequence[Note]) -> None:
        """Replace the notes about one table."""
        self._reports[table] = time.monotonic() + EXPIRES_S, notes

    def rows(self) -> list[list[str]]:
        """Return the current notes, warnings first, as they are sent to peers."""
        now = time.monotonic()
        self._reports = {
            table: (expires_at, notes)
            for table, (expires_at, notes) in self._reports.items()
            if expires_at > now
        }
        notes = [note for _, notes in self._reports.values() for note in notes]
        notes.sort(key=lambda each: each.code not in WARNINGS)
        return [[field[:LENGTH_MAX] for field in note] for note in notes[:NOTES_MAX]]
