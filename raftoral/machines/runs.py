"""The record of one run, how it is stored, and how what a group knows of its runs is read.

Owns `Run` and the indexes that follow from it: each change of a run goes through `put`. The names
of the keys are in `layout`.
"""

from __future__ import annotations

from itertools import islice
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftoral.codec import pack_record, trimmed, unpack, unpack_record, unpack_tuple
from raftoral.errors import CorruptionError, UsageError
from raftoral.ids import Epoch, Index, Millis, NodeId, Position, RunId, Version
from raftoral.machines import audit, counters, keyspace
from raftoral.machines.commands import ID_RETENTION_MS, RETENTION_MS
from raftoral.machines.keyspace import MEMBERS, SLOT_MAP, STAMP_BYTES
from raftoral.replay.history import chained

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from raftoral.kv import Reader, Transaction
    from raftoral.values import Value

__all__ = [
    "MEMBERS", "SLOT_MAP", "Run", "check_known_id", "check_run_id", "event", "find", "history", "last_event",
    "live_ids", "live_owners",
    "oldest_mail", "oldest_update", "owned_ids", "parked_ids", "put",
]  # fmt: skip

RUN_ID_LENGTH_MAX: Final = 200
CHILD_ID_LENGTH_MAX: Final = 1_000

NEVER: Final = Millis(0)
RUNNING, PAUSED, PARKED = "running", "paused", "parked"
COMPLETED, FAILED, CANCELLED, TERMINATED = "completed", "failed", "cancelled", "terminated"

LIVE: Final = (RUNNING, PAUSED, PARKED)
"""The owner of a paused run begins nothing. A parked run cannot go on: its code has a bug, or no member
can own it."""

ENDED: Final = (COMPLETED, FAILED, CANCELLED, TERMINATED)


def check_run_id(run_id: str) -> RunId:
    """Return ``run_id`` if a user may give it: 1 to 200 printable characters without ``/``.

    ``.`` and ``..`` are not allowed: no path of the HTTP API could name them.
    """
    if (
        run_id in ("", ".", "..")
        or "/" in run_id
        or len(run_id) > RUN_ID_LENGTH_MAX
        or not run_id.isprintable()
    ):
        raise UsageError(
            f"{run_id!r:.60} cannot be a run id: use 1 to {RUN_ID_LENGTH_MAX} printable "
            "characters without '/', and not only '.' or '..'"
        )
    return RunId(run_id)


def check_child_id(run_id: str) -> RunId:
    """Return ``run_id`` if a child may have it: ``parent/generation/path``, not too long."""
    if len(run_id) > CHILD_ID_LENGTH_MAX or not run_id.isprintable():
        raise UsageError(
            f"the id of a child has at most {CHILD_ID_LENGTH_MAX:,} printable characters; "
            f"{run_id!r:.60} has {len(run_id):,}. Nest calls less deep, or name the steps shorter"
        )
    return RunId(run_id)


def check_known_id(run_id: str) -> RunId:
    """Return ``run_id`` if a run may have it, from a user or from a parent."""
    return check_child_id(run_id) if "/" in run_id else check_run_id(run_id)


class Run(NamedTuple):
    """What a group knows of one run, apart from its events.

    A tuple, because each settlement reads, changes and writes it on every member.

    ``reason`` says why it is paused or parked; ``paused`` is the reason of a pause that still
    holds, whichever node owns the run. ``parent`` is a packed `raftoral.machines.children.Parent`;
    ``untold`` is the message that reports the end to it, until that is acknowledged. ``origin`` is
    the group and number of the message that began the run, until no copy of it can come any more.
    ``source`` says what a fork was made from, ``request`` which request of a user began the run.
    ``ended_age`` is how old the group was when the run ended; from then on ``retention`` and
    ``id_retention`` count (`raftoral.machines.retention`).
    """

    id: RunId
    name: str
    version: Version
    meaning_hash: str
    input_hash: bytes
    catalog_index: Index
    status: str
    owner: NodeId
    epoch: Epoch
    length: Position
    size: int
    started_at: Millis
    ended_at: Millis = NEVER
    generation: int = 0
    reason: str = ""
    refused: tuple[NodeId, ...] = ()
    paused: str | None = None
    cancel_asked: bool = False
    warned: bool = False
    parent: bytes = b""
    search: tuple[str, ...] = ()
    untold: int = 0
    origin: tuple[int, ...] = ()
    source: str = ""
    chain: bytes = b""
    """The digest of the history, event by event; see `raftoral.replay.history.chained`."""
    request: str = ""
    full: bool = False
    """Whether its code has met the failure that the history has reached its bound."""
    fault: str = ""
    """What is wrong with its code, as its owner says; empty if nothing is."""
    retention: Millis = RETENTION_MS
    id_retention: Millis = ID_RETENTION_MS
    ended_age: Millis = NEVER
    behind: str | None = None
    """What its code is still to set cells for: the update of that id, which is answered then, or (empty)
    the beginning of a new generation."""
    resumed_at: Millis = NEVER
    """When people last let it go on although something was wrong with it."""
    losses: tuple[Millis, ...] = ()
    """When it lost an owner; `raftoral.machines.owners.losses` knows of all."""
    beside: int = 0
    """How many events of this generation were kept beside the history."""
    keys: int = 0
    """The generation that idempotency keys and the ids of children hold: a retry keeps it."""
    queue: tuple[Any, ...] = ()
    """Its place in a queue: session, queue, key and priority; see `raftoral.machines.queued_runs`."""
    newest: bool = False
    """Whether its owner has to choose its version: it began anew, and its code asked for the newest."""
    encrypted: bool = False
    """Whether its values are sealed by a codec. Its input decides that, once."""
    planned: tuple[Millis, ...] = ()
    """Those of its ``losses`` that were no crashes; `raftoral.machines.owners.planned_losses` knows of all."""
    user_paused: bool = False
    """Whether ``paused`` is a user's pause of a run that has a queue; see `raftoral.machines.queued_runs`."""
    needs_permit: bool = False
    """Whether it was paused while it waited in its queue, and has not been granted a permit since."""
    restored: bool = False
    """Whether the end of its history may be lost; see `raftoral.machines.restored_runs`."""

    @property
    def live(self) -> bool:
        """Return whether the run has not ended."""
        return self.status in LIVE

    @property
    def retried(self) -> bool:
        """Return whether this generation comes from a retry, so that `raftoral.machines.retry.reuse` may know its steps."""
        return self.keys != self.generation

    @property
    def held(self) -> bool:
        """Return whether it must not be forgotten yet: another group still counts on it."""
        return bool(self.untold or self.origin)

    def encode(self) -> bytes:
        """Return the stored record: all fields but the id, as `trimmed` leaves them."""
        if self[_USUAL:] == _USUAL_REST and self.chain:
            return pack_record(self[1 : _USUAL if self.request else _USUAL - 1])
        return pack_record(trimmed(self)[1:])


_STORED: Final = Run._fields[1:]
_DEFAULTS: Final = tuple(Run._field_defaults.values())
_NEEDED: Final = len(Run._fields) - len(_DEFAULTS)
_LENGTH, _SIZE, _CHAIN = map(Run._fields.index, ("length", "size", "chain"))
_USUAL: Final = _CHAIN + 2
"""The record of most live runs ends with its ``chain``, or with the ``request`` behind that."""
_USUAL_REST: Final = _DEFAULTS[_USUAL - _NEEDED :]


def _decode(run_id: RunId, data: bytes) -> Run:
    values = unpack_tuple(data)
    if not _NEEDED - 1 <= len(values) <= len(_STORED):
        raise CorruptionError(
            f"the record of run {run_id} has {len(values)} fields; this release knows "
            f"{len(_STORED)}"
        )
    return tuple.__new__(Run, (run_id, *values, *_DEFAULTS[len(values) + 1 - _NEEDED :]))


# ------------------------------------------------------------------ writing
def _indexes(run: Run) -> list[bytes]:
    """Return the index entries that a run in this state has."""
    tail = run.id.encode()
    facets = (
        keyspace.EVERYTHING,
        keyspace.facet("status", run.status),
        keyspace.facet("name", run.name),
    )
    keys = [keyspace.list_key(each, run.started_at, run.id) for each in facets]
    if run.live:
        keys += [keyspace.LIVE + tail, keyspace.owner_prefix(run.owner) + tail]
        if run.status == PARKED:
            keys.append(keyspace.PARKED_RUNS + tail)
    elif not run.held:
        keys.append(_removable_key(run, run.ended_age))
    return keys


def _removable_key(run: Run, ended_age: Millis) -> bytes:
    return keyspace.removable_key(ended_age + run.retention, run.generation, run.id)


def keep_generation(txn: Transaction, run: Run, ended_age: Millis) -> None:
    """Keep the history of a generation that is over for its time, beside those that come."""
    txn.put(_removable_key(run, ended_age), b"")


_counted: Final = attrgetter("status", "name", "version", "started_at", "reason")


def put(txn: Transaction, new: Run, old: Run | None) -> None:
    """Store ``new`` in place of ``old`` and keep the indexes and counts in step."""
    txn.put(keyspace.record_key(new.id), new.encode())
    if old is None or _counted(old) != _counted(new):
        if old is not None:
            counters.add(txn, old, -1)
        counters.add(txn, new, 1)
    if old is not None:
        if old.owner != new.owner or old.generation != new.generation:
            audit.note_owner(txn, new, old)
        if old.status == new.status and old.owner == new.owner and old.held == new.held:
            return
        if old.status != new.status:
            keyspace.add(txn, old.status, -1)
    if old is None or old.status != new.status:
        keyspace.add(txn, new.status, 1)
    before = set() if old is None else set(_indexes(old))
    after = set(_indexes(new))
    for key in sorted(before - after):
        txn.delete(key)
    for key in sorted(after - before):
        txn.put(key, b"")


def append(txn: Transaction, run: Run, events: Sequence[bytes], at: Millis) -> Run:
    """Store more events, settled ``at``; return the run with its new length, size and digest."""
    if run.losses:
        at = Millis(max(at, run.losses[-1] + 1))  # Later than the loss, also within a millisecond.
    stamp = at.to_bytes(STAMP_BYTES, "big")
    size = run.size
    chain = chained(run.chain if run.length else b"", events)
    length: int = run.length
    for data in events:
        txn.put(keyspace.event_key(run.id, run.generation, length), stamp + data)
        size += len(data)
        length += 1
    fields: list[Any] = [*run]  # `_replace` looks up each of forty names.
    fields[_LENGTH], fields[_SIZE], fields[_CHAIN] = length, size, chain
    return tuple.__new__(Run, fields)


_RECENT_MAX: Final = 512
_recent: Final[dict[bytes, tuple[bytes, Run]]] = {}
"""Records that were just read or extended, by key, each with its bytes. `find` compares those, so this is no state."""


def _remember(key: bytes, data: bytes, run: Run) -> None:
    if len(_recent) >= _RECENT_MAX:
        _recent.clear()
    _recent[key] = data, run


def extend(txn: Transaction, found: Run, events: Sequence[bytes], at: Millis) -> Run:
    """Do `append` and `put` for a run as `find` returned it. No index changes."""
    run = append(txn, found, events, at)
    key, data = keyspace.record_key(run.id), run.encode()
    txn.put(key, data)
    _remember(key, data, run)
    return run


def remove(txn: Transaction, run: Run) -> None:
    """Remove a run's record and indexes; its sections, and `search.clear` before, are for the caller."""
    txn.delete(keyspace.record_key(run.id))
    keyspace.add(txn, run.status, -1)
    counters.add(txn, run, -1)
    for key in _indexes(run):
        txn.delete(key)


# ------------------------------------------------------------------ reading
def find(reader: Reader, run_id: RunId) -> Run | None:
    """Return the record of a run, or None."""
    key = keyspace.record_key(run_id)
    data = reader.get(key)
    if data is None:
        return None
    recent = _recent.get(key)
    if recent is not None and recent[0] == data and recent[1][0] == run_id:
        return recent[1]
    run = _decode(run_id, data)
    _remember(key, data, run)
    return run


def history(
    reader: Reader, run_id: RunId, start: int = 0, *, generation: int | None = None
) -> list[bytes]:
    """Return the events of a run from position ``start`` on; None is its newest generation."""
    return [data[STAMP_BYTES:] for data in _stored(reader, run_id, start, generation)]


def live_history(reader: Reader, run_id: RunId) -> list[bytes]:
    """Return the events of a live run. That of a new one is read by its key, which is cheaper than a scan."""
    now = find(reader, run_id)
    if now is not None and now.live and now.length == 1:
        return [event(reader, now, 0)]
    return history(reader, run_id)


def beside(reader: Reader, run: Run) -> list[bytes]:
    """Return the events that stand beside the history of a run: the newest of its open steps."""
    if not run.beside:
        return []
    stored = reader.scan(keyspace.attempts_key(run.id, ""))
    return [event for _, data in stored for event in unpack_record(data)]


def times(
    reader: Reader, run_id: RunId, start: int = 0, *, generation: int | None = None
) -> list[Millis]:
    """Return when each event of a run was settled, from position ``start`` on."""
    stored = _stored(reader, run_id, start, generation)
    return [Millis(int.from_bytes(data[:STAMP_BYTES], "big")) for data in stored]


def page(reader: Reader, run: Run, start: int, limit: int) -> tuple[list[bytes], list[int]]:
    """Return up to ``limit`` events of a run from position ``start`` on, and when each was settled."""
    stored = [*islice(_stored(reader, run.id, start, run.generation), limit)]
    stamps = [keyspace.number_of(data[:STAMP_BYTES]) for data in stored]
    return [data[STAMP_BYTES:] for data in stored], stamps


def _stored(reader: Reader, run_id: RunId, start: int, generation: int | None) -> Iterator[bytes]:
    if generation is None:
        run = find(reader, run_id)
        if run is None:
            return
        generation = run.generation
    prefix = keyspace.history_prefix(run_id, generation)
    if reader.get(keyspace.LEFT_OVER) == prefix:
        return  # What is left of it is no history.
    for _, data in reader.scan(prefix, prefix + keyspace.u64(start)):
        yield data


def oldest_generation(reader: Reader, run: Run) -> int:
    """Return the first generation of a run whose history is there; so are those behind it."""
    prefix = keyspace.run_prefix(run.id) + b"h/"
    for key, _ in reader.scan(prefix):
        return keyspace.number_of(key[len(prefix) : len(prefix) + 8])
    raise CorruptionError(f"run {run.id} has lost its history")


def settled_at(reader: Reader, run: Run, position: Position) -> Millis:
    """Return when one event of a run was settled; when the run started if there is no such event."""
    data = reader.get(keyspace.event_key(run.id, run.generation, position))
    return run.started_at if data is None else Millis(int.from_bytes(data[:STAMP_BYTES], "big"))


def event(reader: Reader, run: Run, position: int) -> bytes:
    """Return one event of a run."""
    data = reader.get(keyspace.event_key(run.id, run.generation, position))
    if data is None:
        raise CorruptionError(f"run {run.id} has lost event {position}")
    return data[STAMP_BYTES:]


def last_event(reader: Reader, run: Run) -> bytes:
    """Return the newest event of a run."""
    return event(reader, run, run.length - 1)


def mailbox_prefix(run_id: RunId, name: str, kind: bytes = b"m") -> bytes:
    """Return the prefix of a mailbox: kind ``m`` of signals, ``u`` of updates."""
    return keyspace.run_prefix(run_id) + kind + b"/" + name.encode() + b"/"


def oldest_mail(
    reader: Reader, run_id: RunId, name: str, kind: bytes = b"m"
) -> tuple[str, Value] | None:
    """Return id and payload of the oldest signal of that name, or None."""
    for _, data in reader.scan(mailbox_prefix(run_id, name, kind)):
        mail_id, payload = unpack_record(data)
        return mail_id, unpack(payload)
    return None


def oldest_update(reader: Reader, run_id: RunId, name: str) -> tuple[str, Value] | None:
    """Return id and payload of the oldest update of that name, or None."""
    return oldest_mail(reader, run_id, name, b"u")


def last_ids(reader: Reader, beginning: str) -> Iterator[RunId]:
    """Yield the ids with that beginning, in falling order and without those of children."""
    prefix, start = keyspace.run_prefix(beginning)[:-1], b""
    while found := next(reader.scan(prefix, start, reverse=True), None):
        run_id, is_child, _ = found[0].split(b"/")[1].partition(b"\x01")
        if not is_child:
            yield RunId(run_id.decode())
        start = b"r/" + run_id


def live_ids(reader: Reader) -> Iterator[RunId]:
    """Yield the ids of the runs that have not ended."""
    for key, _ in reader.scan(keyspace.LIVE):
        yield RunId(key[2:].decode())


def live_owners(reader: Reader) -> Iterator[tuple[RunId, NodeId]]:
    """Yield the ids of the runs that have not ended, each with its owner."""
    for key, _ in reader.scan(keyspace.OWNERS):
        yield RunId(key[7:].decode()), NodeId(int.from_bytes(key[2:6], "big"))


def owned_ids(reader: Reader, node: NodeId) -> Iterator[RunId]:
    """Yield the ids of the live runs that ``node`` owns."""
    prefix = keyspace.owner_prefix(node)
    for key, _ in reader.scan(prefix):
        yield RunId(key[len(prefix) :].decode())


def parked_ids(reader: Reader) -> Iterator[RunId]:
    """Yield the ids of the parked runs."""
    for key, _ in reader.scan(keyspace.PARKED_RUNS):
        yield RunId(key[2:].decode())


def removable(reader: Reader) -> Iterator[tuple[Millis, int, RunId]]:
    """Yield at which age of the group each history is removed that may be: generation and run."""
    for key, _ in reader.scan(keyspace.REMOVABLE):
        due, generation = keyspace.number_of(key[2:10]), keyspace.number_of(key[10:18])
        yield Millis(due), generation, RunId(key[18:].decode())


def clock(reader: Reader) -> Millis:
    """Return the stamp of the newest entry applied; 0 before the first."""
    return Millis(keyspace.number_of(reader.get(keyspace.CLOCK)))


def members(reader: Reader) -> dict[NodeId, tuple[str, bool]]:
    """Return every member that ever published itself: its incarnation, and whether it is up."""
    data = reader.get(MEMBERS)
    if data is None:
        return {}
    return {NodeId(node): (incarnation, up) for node, incarnation, up in unpack_record(data)}


def members_up(reader: Reader) -> list[NodeId]:
    """Return the members that are up, in order."""
    return sorted(node for node, (_, up) in members(reader).items() if up)
