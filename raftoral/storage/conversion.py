"""Convert a data folder to the other engine. `rebuilding` makes the change atomic.

A folder was written with RocksDB, and its node must move to a Python for which RocksDB's binding has no build. The
operator starts it once with the other engine as its setting. Both engines are ordered maps of bytes, so `convert`
copies all key-value pairs into a *draft*, a new store inside the folder. It compares the two, and only then swaps them.

The original is deleted, since a later erasure of runs would not reach its files.
"""

from __future__ import annotations

from contextlib import closing, suppress
from itertools import zip_longest
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftoral.errors import StorageFailed
from raftoral.storage import rebuilding, records
from raftoral.storage.base import NodeStore
from raftoral.storage.disk_space import MIB, disk_space_of, format_size
from raftoral.storage.engine import ROCKSDB, SQLITE, stored_engine
from raftoral.storage.opening import open_disk
from raftoral.system.loggers import OwnLogger

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from raftoral.storage.disk import Disk
    from raftoral.storage.folder import Claim

log = OwnLogger("raftoral.node")

BATCH_BYTES: Final = MIB
"""How much is copied in one write, and between two reports of progress."""
SPACE_FACTORS: Final = {ROCKSDB: 1.2, SQLITE: 1.6}
"""The disk space that each engine is assumed to need for one byte of keys and values."""
WORKING_BYTES: Final = 16 * MIB
"""The disk space that a copy needs in addition, for the engine's own logs."""


def convert(path: str, claim: Claim, engine: str, report: Callable[[str], None]) -> None:
    """Copy all pairs to a database of ``engine``, compare the two, and replace the original.

    ``claim``, the folder's lock, stays held. ``report`` is called after each batch, and aborts the conversion if it
    raises. Raises `StorageFailed` or `CorruptionError`, which leave one whole store.
    """
    folder = Path(path)
    log.warning("converting %s to the storage engine %s", path, engine)
    try:
        # The database closes the handle of the lock that it is given. It gets a copy, so that the lock stays held.
        with closing(open_disk(path, claim.copy())) as old:
            _build_draft(folder, old, engine, _Progress(engine, report))
        # `commit` is one rename, after which the copy counts as the store. `finish` moves its files into place.
        rebuilding.commit(folder, keep_original=False)
        rebuilding.finish(folder)
    except (OSError, StorageFailed) as error:
        raise StorageFailed(
            f"cannot convert {path} to {engine}: {error}. No data is lost, and the node starts without "
            "the setting `storage`"
        ) from error
    finally:
        # After a failure, remove the incomplete copy. If that fails too, the first error is the one to report.
        with suppress(OSError):
            rebuilding.discard_draft(folder)
    log.warning("%s has been converted to %s", path, engine)


class _Progress:
    """Reads a database in batches, and reports how far it is."""

    def __init__(self, engine: str, report: Callable[[str], None]) -> None:
        self.total = 0
        """The size of all pairs, once they have been read."""
        self._phase = f"it is converting its data folder to {engine}"
        self._report = report

    def batches(self, disk: Disk, verb: str) -> Iterator[list[tuple[bytes, bytes]]]:
        """Yield all pairs of ``disk`` in batches, and after each report the progress, as in "copied 5 MB of 80 MB"."""
        pairs, done, reported = [], 0, 0
        for key, value in disk.scan(*records.ALL_KEYS):
            pairs.append((key, value))
            done += len(key) + len(value)
            if done - reported >= BATCH_BYTES:
                yield pairs
                self._show(verb, done)
                pairs, reported = [], done
        yield pairs
        self._show(verb, done)
        self.total = done

    def _show(self, verb: str, done: int) -> None:
        text = f"{verb} {format_size(done)}"
        if self.total:
            text += f" of {format_size(self.total)}"
        self._report(f"{self._phase}: {text}")


def _build_draft(folder: Path, old: Disk, engine: str, progress: _Progress) -> None:
    """Copy ``old`` into a draft that uses ``engine``, and verify the copy. Raises `StorageFailed` if that fails."""
    # Under a locale that is not UTF-8, an earlier release may have created the database at a differently encoded path.
    # Swapping the stores inside this folder would not replace that one.
    if stored_engine(folder) is None:
        raise StorageFailed("its database is outside the folder; restore a backup into a new one")
    # Read everything once to measure it, since the size of compressed files does not tell how much they hold.
    for _ in progress.batches(old, "measured"):
        pass
    needed = int(progress.total * SPACE_FACTORS[engine]) + WORKING_BYTES
    if (free := disk_space_of(str(folder)).free) < needed:
        raise StorageFailed(
            f"the copy needs {format_size(needed)} of disk space, and only {format_size(free)} are free"
        )
    draft = str(rebuilding.new_draft(folder))
    with closing(open_disk(draft, engine=engine)) as new:
        # The store's format number says which features the copy may use, such as compression.
        if identity := NodeStore(old).identity():
            new.use_format(identity.format)
        for pairs in progress.batches(old, "copied"):
            batch = new.batch()
            for key, value in pairs:
                batch.put(key, value)
            new.write(batch, sync=False)
        new.sync()
    # Open the copy anew, so that the comparison reads its files and not its caches.
    with closing(open_disk(draft)) as new:
        copied = (pair for pairs in progress.batches(new, "verified") for pair in pairs)
        if any(one != other for one, other in zip_longest(old.scan(*records.ALL_KEYS), copied)):
            raise StorageFailed("the copy differs from the original")
