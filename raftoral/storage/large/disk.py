"""Keeps large values in files beside the key-value engine, so that the log and the state share one copy.

A step that returns 1 MB is stored twice: in log entries, and then in its run's history. An engine writes each of those
to its own log, and later to its tables. `FileDisk` is a `Disk` around the engine that writes the megabyte once, to
files, and gives the engine only references. Its readers get whole values, so snapshots, backups, conversions and the
comparison of replicas know nothing of files. An encrypted value is encrypted before it gets here.

A *recipe* is a value with references to files in place of its long middle: ``[first bytes, file 17, last bytes]``. The
files of the newest log entries stay in memory and are *offered*: a later value that contains the same bytes names the
same file. A *sweep* deletes the files that no recipe names any more.

Invariants:

- A file and its name are synced before the engine gets a recipe that names it.
- All bytes of a file are part of each value that names it. So a file that stays has nothing that was erased.
- A file is deleted only when no view, no scan and no state that a crash could leave names it; see `uses`.

The engine also holds two kinds of keys that no reader sees, since they sort after `ALL_KEYS`, the range of the store's
own keys. Both are written in the same batch as the recipes:

    ALL_KEYS' end + M         the *mark*: random bytes with which each recipe starts. They never leave the folder, so no
                              other value starts with them, not even one that a caller has made to look like a recipe
    ALL_KEYS' end + U + key   the files that the key's recipe names: [number, ...]
"""

from __future__ import annotations

import os
import sys
import threading
import weakref
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Final

from raftoral.codec import pack_record, unpack_record
from raftoral.errors import StorageFailed
from raftoral.formats import supports
from raftoral.storage import records
from raftoral.storage.large import recipes
from raftoral.storage.large.files import Files, file_for
from raftoral.storage.large.recipes import File
from raftoral.storage.large.uses import Uses
from raftoral.system.switch_interval import short_switches

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from raftoral.storage.disk import Batch, Disk, View

OFFERED_BYTES_MAX: Final = 24 * 1024 * 1024
"""How much of the newest entries' files stays in memory, to be compared with the state's values."""
NEW_FILES_MAX: Final = 16
"""The most new files for one batch, since each needs a sync. Further large values stay whole in the engine.

A batch has so many if, for example, it copies a run's history.
"""

_HIDDEN: Final = records.ALL_KEYS[1]
"""The first key that readers do not see. Scans and range deletions end here at the latest."""
_MARK_KEY: Final = _HIDDEN + b"M"
_USES: Final = _HIDDEN + b"U"
_MARK_BYTES: Final = 16


class FileBatch:
    """Passes writes on to the engine's batch, except for large values, and notes the keys that lose their recipe."""

    __slots__ = ("_files_of", "_large_bytes", "_uses", "inner", "large", "removed")

    def __init__(self, inner: Batch, uses: Uses, large_bytes: int) -> None:
        self.inner = inner
        self.large: dict[bytes, bytes] = {}
        """The large values that no later write of this batch has replaced."""
        self.removed: set[bytes] = set()
        """The keys whose stored recipe this batch deletes or overwrites."""
        self._uses, self._files_of, self._large_bytes = uses, uses.files_of, large_bytes

    def put(self, key: bytes, value: bytes) -> None:
        """Set ``key``."""
        if key in self._files_of or key in self.large:
            self._replace(key)
        if len(value) < self._large_bytes:
            self.inner.put(key, value)
        else:
            self.large[key] = value

    def delete(self, key: bytes) -> None:
        """Remove ``key``."""
        if key in self._files_of or key in self.large:
            self._replace(key)
        self.inner.delete(key)

    def delete_range(self, low: bytes, high: bytes) -> None:
        """Remove every key with low <= key < high."""
        self.removed.update(self._uses.keys_between(low, high))
        self.large = {key: value for key, value in self.large.items() if not low <= key < high}
        self.inner.delete_range(low, min(high, _HIDDEN))

    def _replace(self, key: bytes) -> None:
        """Forget the earlier large value of ``key``, whether it is stored or only in this batch."""
        self.large.pop(key, None)
        if key in self._files_of:
            self.removed.add(key)


class FileView:
    """Reads whole values from a view of the engine."""

    def __init__(self, inner: View, disk: FileDisk, release: Callable[[], object]) -> None:
        self._inner, self._disk = inner, disk
        # ``release`` lets sweeps delete this view's files. It also runs if the view is dropped without `close`.
        self._release = weakref.finalize(self, release)

    def get(self, key: bytes) -> bytes | None:
        """Return the value of ``key``, or None."""
        value = self._inner.get(key)
        # None and the empty value are returned as they are.
        return value and self._disk.whole(key, value)

    def scan(
        self, low: bytes, high: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield the pairs with low <= key < high in key order, or backwards."""
        for key, value in self._inner.scan(low, min(high, _HIDDEN), reverse=reverse):
            yield key, self._disk.whole(key, value)

    def close(self) -> None:
        """Release the view, and the files that only it has kept."""
        self._inner.close()
        self._release()


class FileDisk:
    """An engine's database, and the files of its large values. Write each batch before starting the next."""

    def __init__(self, inner: Disk) -> None:
        """Take over an open engine. This changes nothing in the folder."""
        assert inner.path is not None
        self.inner = inner
        self.path: str | None = inner.path
        self.engine = inner.engine
        self._readers: dict[object, tuple[int, float]] = {}
        """The open views and the scans in progress, each as (last change that it sees, first file that is too new).

        A *change* is a batch that adds or removes a recipe; changes are numbered. A sweep keeps what a reader may need.
        """
        self._files = Files(inner.path)
        stored_mark = inner.get(_MARK_KEY)
        self._has_stored_mark = stored_mark is not None
        # A new mark is stored only with the first recipe.
        self._mark = stored_mark or os.urandom(_MARK_BYTES)
        stored = inner.scan(_USES, records.tag_end(_USES))
        files_of = {key[len(_USES) :]: unpack_record(value) for key, value in stored}
        self._uses = Uses(files_of, self._files.numbers())
        self.large_bytes = sys.maxsize
        """The size from which a value goes to files. No value reaches it until `use_format` lowers it."""
        self._offered: dict[File, memoryview] = {}
        """The files of the newest log entries, oldest first."""
        self.synced = self._compacted = 0
        """The number of the last change that a sync has made durable, and of the last that a compaction has."""
        self._sweeping = threading.Lock()
        self._is_closed = False

    def use_format(self, number: int) -> None:
        """Write large values to files from now on, unless the data format ``number`` is too old to have such files."""
        if supports(number, "value_files"):
            self.large_bytes = recipes.LARGE_BYTES
        self.inner.use_format(number)

    def close(self) -> None:
        """Interrupt a sweep, and close the engine. The next process deletes the unused files."""
        if self._is_closed:
            return
        self._is_closed = True
        with self._sweeping:
            self._offered = {}
        self._files.close()
        self.inner.close()

    # -------------------------------------------------------------- reading
    def get(self, key: bytes) -> bytes | None:
        """Return the value of ``key``, or None."""
        value = self.inner.get(key)
        if value is None or value[:_MARK_BYTES] != self._mark:
            return value
        # The value is a recipe. Read it again through a scan of this one key, which registers as a reader, so that a
        # sweep in another thread cannot delete its files meanwhile.
        return next((value for _, value in self.scan(key, key + b"\0")), None)

    def scan(
        self, low: bytes, high: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield the pairs with low <= key < high in key order, or backwards."""
        this, mark = object(), self._mark
        self._readers[this] = self._uses.changes, inf
        try:
            for pair in self.inner.scan(low, min(high, _HIDDEN), reverse=reverse):
                key, stored = pair
                yield (key, self.whole(key, stored)) if stored[:_MARK_BYTES] == mark else pair
        finally:
            del self._readers[this]

    def view(self) -> FileView:
        """Return a view of the current state. While it is open, its files stay."""
        this = object()
        # Register before taking the view, so that no sweep in between deletes a file that the view names.
        seen, _ = self._readers[this] = self._uses.changes, inf
        release = partial(self._readers.pop, this)
        try:
            inner = self.inner.view()
        except BaseException:
            release()
            raise
        # The view exists now, so it cannot name any file that is created later.
        self._readers[this] = seen, self._uses.next_number
        return FileView(inner, self, release)

    def whole(self, key: bytes, stored: bytes) -> bytes:
        """Return the value for what the engine has ``stored``, which may be a recipe. Internal to this module."""
        if not stored.startswith(self._mark):
            return stored
        return b"".join(
            [
                self._offered.get(each) or self._files.read(each, key)
                if isinstance(each, File)
                else each
                for each in recipes.decode(stored[_MARK_BYTES:])
            ]
        )

    def note_missing_files(self) -> None:
        """Record the store as damaged if a file was missing at the start, as after an incomplete copy of the folder."""
        # One example is enough: the first missing file, and the first key that names it.
        for number in self._uses.missing[:1]:
            for key in [key for key, each in self._uses.files_of.items() if number in each][:1]:
                self._files.damage(number, key, "missing")

    # -------------------------------------------------------------- writing
    def batch(self) -> FileBatch:
        """Return an empty batch."""
        return FileBatch(self.inner.batch(), self._uses, self.large_bytes)

    def write(self, batch: Batch, *, sync: bool) -> None:
        """Write ``batch``. With ``sync``, it and all earlier batches are durable on return. New files always are."""
        assert isinstance(batch, FileBatch)
        if batch.large or batch.removed:
            self._write_change(batch, sync=sync)
        else:
            self.inner.write(batch.inner, sync=sync)
        if sync:
            self.synced = self._uses.changes

    def sync(self) -> None:
        """Make all earlier writes durable."""
        self.inner.sync()
        self.synced = self._uses.changes

    def is_behind(self) -> bool:
        """Return whether the engine's background work lags."""
        return self.inner.is_behind()

    def _write_change(self, batch: FileBatch, *, sync: bool) -> None:
        """Write a batch that adds or removes recipes: first the new files, then the engine's batch."""
        if self._is_closed:
            raise StorageFailed(f"cannot write to {self.path}: it is closed")
        for key in batch.removed:
            batch.inner.delete(_USES + key)
        new: dict[File, memoryview] = {}
        # Each digest and system call releases the GIL, which a busy thread would then keep for 5 ms. `short_switches`
        # shortens that interval.
        with short_switches:
            added = self._put_recipes(batch, new)
            if new and not self._files.write(new):
                # The process has no file descriptor left. So store the whole values in the engine, whose files are open
                # already.
                for key in added:
                    batch.inner.put(key, batch.large[key])
                    batch.inner.delete(_USES + key)
                added, new = {}, {}
        self.inner.write(batch.inner, sync=sync)
        self._has_stored_mark |= bool(added)
        self._update_offered(batch.removed, added, new)
        self._uses.change(batch.removed, added)

    def _put_recipes(self, batch: FileBatch, new: dict[File, memoryview]) -> dict[bytes, list[int]]:
        """Put the large values into the engine's batch, and their new files into ``new``. Return each key's files."""

        def new_file(content: memoryview) -> File:
            file = file_for(self._uses.next_number, content)
            self._uses.next_number += 1
            new[file] = content
            return file

        added, put = {}, batch.inner.put
        for key, value in batch.large.items():
            if len(new) >= NEW_FILES_MAX:
                put(key, value)
                continue
            # A log entry gets only new files. If it shared an older one, damage to that file would make the log
            # unreadable too.
            recipe = recipes.cut(value, {} if records.is_entry(key) else self._offered, new_file)
            added[key] = [each.number for each in recipe if isinstance(each, File)]
            put(key, self._mark + recipes.encode(recipe))
            put(_USES + key, pack_record(added[key]))
        if added and not self._has_stored_mark:
            put(_MARK_KEY, self._mark)
        return added

    def _update_offered(
        self, removed: set[bytes], added: dict[bytes, list[int]], new: dict[File, memoryview]
    ) -> None:
        """Offer the files of new log entries for sharing, and withdraw those of removed entries.

        An offered file thus always has a key that names it, so a sweep cannot delete a file that is about to be shared.
        """
        files_of = self._uses.files_of
        gone = {number for key in removed if records.is_entry(key) for number in files_of[key]}
        fresh = {number for key in added if records.is_entry(key) for number in added[key]}
        offered = {file: each for file, each in self._offered.items() if file.number not in gone}
        offered |= {file: each for file, each in new.items() if file.number in fresh}
        size = sum(map(len, offered.values()))
        while size > OFFERED_BYTES_MAX:
            size -= len(offered.pop(next(iter(offered))))
        self._offered = offered

    # -------------------------------------------------------------- freeing and erasing
    @property
    def has_unused_files(self) -> bool:
        """Whether a `sweep` has work, now or after a sync or the end of a view."""
        return bool(self._uses.unused)

    @property
    def has_unsynced_changes(self) -> bool:
        """Whether a crash could undo the removal of a recipe, so that a `sweep` keeps its files."""
        return self.synced < self._uses.changes

    def sweep(self) -> None:
        """Delete the files that nothing needs. This blocks, so call it in another thread. It never uses the engine."""
        with self._sweeping:
            # Read this before the readers: one that starts later sees every change up to it, and needs none of these
            # files.
            synced = max(self.synced, self._compacted)
            for number in self._uses.deletable(synced, self._readers.copy().values()):
                if self._is_closed:
                    return
                self._files.delete(number)
                del self._uses.unused[number]

    def has_outdated_views(self) -> bool:
        """Return whether files with deleted values remain after `compact`, because an open view still needs them."""
        is_kept = any(change <= self._compacted for change in self._uses.unused.copy().values())
        return is_kept or self.inner.has_outdated_views()

    def compact(self, keys: tuple[bytes, bytes] | None = None) -> int:
        """Delete the unused files, compact the engine, and return the size of both; see `Disk.compact`."""
        changes = self._uses.changes
        self.sweep()  # First, since the engine needs room.
        if keys and self._has_stored_mark:
            low, high = keys
            # The hidden keys repeat the deleted keys, which contain the ids of runs. So they must be erased too.
            self.inner.compact((_USES + low, _USES + high))
        size = self.inner.compact(keys)
        # The compaction has made the earlier changes durable, so the second sweep may delete more.
        self._compacted = max(self._compacted, changes)
        self.sweep()
        self._files.sync()
        if self._is_closed:
            raise StorageFailed("the store was closed while it was compacted")
        return size + self._files.size()
