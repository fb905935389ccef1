"""Reports the damage that a node has seen in its store, until the damaged data or the whole store is gone.

A read of one old history fails its checksum. The storage layer notes that in `seen_damage`, by the folder's path. From
then on, the node purges and deletes no runs, and `raftoral doctor` shows an error.

Most reads that fail do not stop the node, and a start verifies only the logs. A restart would thus forget the damage,
so a file beside the database keeps the error's text. From time to time, the node reads its whole store again, and
deletes that file if everything is readable.
"""

from __future__ import annotations

import asyncio
from contextlib import closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftoral.errors import RaftoralError
from raftoral.interface.views import WarningView
from raftoral.storage.records import ALL_KEYS, DAMAGE_ADVICE, seen_damage

if TYPE_CHECKING:
    from raftoral.storage.base import NodeStore

NOTE: Final = "db/damaged"
"""The file with the error's text. It is among the database's files, so whatever replaces those removes it."""

POLL_S: Final = 1.0
SLICE_S: Final = 0.002
"""How long a reading of the store may block the event loop at a time, and how long it then pauses."""
PAUSE_FACTOR: Final = 20
"""How much longer the pause between two readings of a damaged store is than a reading."""


class Damage:
    """The damage of one store. Call all methods on the node's loop."""

    def __init__(self, store: NodeStore) -> None:
        self._store, self._path = store, store.path or ""
        self._note = Path(self._path, NOTE)
        self._is_noted = False
        """Whether the file `NOTE` has been written."""
        # `seen_damage` is global, and this process may have had another store in the same folder.
        seen_damage.pop(self._path, None)
        # Large values are kept in separate files. One that was missing at the start counts as damage too.
        if store.files is not None:
            store.files.note_missing_files()
        # A store in memory has no path. An undamaged store has no note, so reading that usually fails.
        if self._path:
            with suppress(OSError):
                seen_damage[self._path] = self._note.read_text("utf-8", "replace")
                self._is_noted = True
        self._task = asyncio.create_task(self._watch()) if self._path else None

    def close(self) -> None:
        """Stop reading the store, and note the damage, which may be why the node stops."""
        if self._task is not None:
            self._task.cancel()
        self._write_note()

    def warnings(self) -> list[WarningView]:
        """Return the warning for `doctor`, if there is one."""
        if (problem := seen_damage.get(self._path)) is None:
            return []
        text = f"expiry and deletion are suspended, since the store in {self._path} is damaged: {problem}"
        return [WarningView("store_damaged", "error", text, DAMAGE_ADVICE)]

    async def _watch(self) -> None:
        """Keep the `NOTE` up to date, until cancelled."""
        clock, read_at = asyncio.get_running_loop().time, 0.0
        while True:
            await asyncio.sleep(POLL_S)
            self._write_note()
            if self._path in seen_damage and (started_at := clock()) >= read_at:
                with suppress(RaftoralError, OSError):
                    # The lines after this one are reached only if the whole store is readable again.
                    await self._read_store()
                    self._note.unlink(missing_ok=True)
                    del seen_damage[self._path]
                    self._is_noted = False
                read_at = clock() + PAUSE_FACTOR * (clock() - started_at)

    def _write_note(self) -> None:
        if not self._is_noted and (problem := seen_damage.get(self._path)) is not None:
            # If the write fails, `_watch` tries again after `POLL_S`.
            with suppress(OSError):
                self._note.write_text(problem, "utf-8", "replace")
                self._is_noted = True

    async def _read_store(self) -> None:
        """Read every value, in short slices. Raises `CorruptionError` at the first damaged one."""
        clock = asyncio.get_running_loop().time
        until = clock() + SLICE_S
        with closing(self._store.view()) as view:
            for _ in view.scan(*ALL_KEYS):
                if clock() > until:
                    await asyncio.sleep(SLICE_S)
                    until = clock() + SLICE_S
