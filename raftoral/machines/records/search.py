"""The index of searchable checkpoints: each run's latest values, and the runs that have each value.

A *checkpoint* (a "cell" in names here) is a replicated variable of a workflow, identified by its ``path``. Suppose that
orders list ``stage`` in ``@durable(search=...)``, and an operator wants those whose stage is "packed". Reading every
history would be too slow, so setting such a checkpoint writes two keys:

    r/order-7/q/stage                            the value; it also finds the next key when the value changes
    l/<hash of stage, "packed"><started>order-7  the entry that a filter scans

Values are compared by the bytes of their plain data, without the tags that record Python classes, so True does not
match 1. A value that is too large is not indexed, and the group emits `Warned`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, cast

from raftoral.codec import normalize_packed, pack, strip_tags
from raftoral.errors import LimitExceeded, UsageError
from raftoral.machines import keyspace
from raftoral.machines.events import Warned
from raftoral.machines.records import runs
from raftoral.replay.history import EVENT_BYTES_MAX, CellSet, decode, is_kind

if TYPE_CHECKING:
    from raftoral.kv import Reader, Transaction
    from raftoral.machines.context import CommandContext
    from raftoral.machines.records.runs import Run
    from raftoral.values import Value

CELLS_MAX: Final = 16
NAME_LENGTH_MAX: Final = 200
VALUE_BYTES_MAX: Final = 1_024


def check_names(names: list[str]) -> None:
    """Raise if a checkpoint name is invalid, or if there are too many names."""
    if len(names) > CELLS_MAX:
        raise LimitExceeded(
            f"a run has at most {CELLS_MAX} cells that are searched, not {len(names)}"
        )
    for name in names:
        if not name or len(name) > NAME_LENGTH_MAX or not name.isprintable():
            raise UsageError(f"{name!r:.60} names no cell that could be searched")


def put(context: CommandContext, run: Run, path: str, value: Value) -> None:
    """Index the new value of a searchable checkpoint."""
    data = strip_tags(pack(value, floats=True, bytes_max=EVENT_BYTES_MAX))
    _drop(context.txn, run, path)
    if len(data) > VALUE_BYTES_MAX:
        text = (
            f"checkpoint {path} takes {len(data):,} bytes and at most {VALUE_BYTES_MAX:,} are indexed, "
            "so filters cannot find the run by this value"
        )
        context.events.append(Warned(run.id, text))
        return
    context.txn.put(keyspace.cell_key(run.id, path), data)
    context.txn.put(_list_key(run, path, data), b"")


def reindex(context: CommandContext, run: Run, names: list[str]) -> Run:
    """Return a run with other searchable checkpoints, and index the values that they already have.

    This is for a run that moves to a version with another ``search``.
    """
    added = [name for name in names if name not in run.search]
    for path in run.search:
        if path not in names:
            _drop(context.txn, run, path)
    if added:
        sets = (data for data in runs.history(context.txn, run.id) if is_kind(data, CellSet))
        events = (cast("CellSet", decode(data)) for data in sets)
        # The dictionary keeps the last value of each checkpoint.
        for path, value in {each.path: each.value for each in events if each.path in added}.items():
            put(context, run, path, value)
    return run._replace(search=tuple(names))


def clear(txn: Transaction, run: Run) -> None:
    """Remove all of a run's checkpoints from the index."""
    for path in cells(txn, run):
        _drop(txn, run, path)


def drop_inherited(txn: Transaction, run: Run) -> None:
    """Remove from the index the checkpoints that the run's current history has not set.

    After a continue-as-new, filters find a run by its earlier values until the new history has set its first ones. This
    is called at that moment.
    """
    if indexed := cells(txn, run):
        sets = (data for data in runs.history(txn, run.id) if is_kind(data, CellSet))
        own = {cast("CellSet", decode(data)).path for data in sets}
        for path in indexed:
            if path not in own:
                _drop(txn, run, path)


def _drop(txn: Transaction, run: Run, path: str) -> None:
    key = keyspace.cell_key(run.id, path)
    data = txn.get(key)
    if data is not None:
        txn.delete(key)
        txn.delete(_list_key(run, path, data))


def facet(path: str, data: bytes) -> bytes:
    """Return the hash that indexes the runs whose checkpoint ``path`` has these canonical bytes."""
    return keyspace.facet("cell", path, normalize_packed(data))


def _list_key(run: Run, path: str, data: bytes) -> bytes:
    return keyspace.list_key(facet(path, data), run.started_at, run.id)


def cells(reader: Reader, run: Run) -> dict[str, bytes]:
    """Return the packed values of a run's searchable checkpoints, by path."""
    if not run.search:
        return {}
    prefix = keyspace.cell_key(run.id, "")
    return {key[len(prefix) :].decode(): data for key, data in reader.scan(prefix)}
