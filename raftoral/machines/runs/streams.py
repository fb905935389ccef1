"""Stores the streams of runs: appends batches, trims the oldest, and reads pages.

An activity emits the tokens of a model's response, and a browser follows them. They are not events, since no replay
needs them. The node that executes the run proposes them in batches, and a reader continues from an *offset*: the number
of items that were emitted before, including dropped ones. A batch is stored under the offset at which it ends, so one
scan from a reader's offset finds the batch with its next item:

    key 3     items 0 to 2       A reader at offset 4 starts with the second batch.
    key 8     items 3 to 7
    `Head`    end=8, batches=2

If the response to a proposal is lost, the node finds out with `has_applied` whether its batch was stored.

A node that is writing a stream may have to drop items. It still counts them, with an `Emit` that has no batch, so the
offsets of the stored batches can have gaps.

A batch is opaque here, since it may be encrypted. The keys are below the run's prefix, so a stream is deleted with its
run, and a run that never emits has none.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.codec import VALUE_BYTES_MAX, pack_record, unpack_record
from raftoral.errors import UsageError
from raftoral.machines import keyspace
from raftoral.machines.base import ok_result, refused_result
from raftoral.machines.context import check_sealed, unpack_value
from raftoral.machines.events import Emitted
from raftoral.machines.records import runs
from raftoral.replay.activity.streams import BATCH_BYTES_MAX, BATCH_ITEMS_MAX, STREAM_BYTES_MAX
from raftoral.values import INT_MAX

if TYPE_CHECKING:
    from raftoral.ids import RunId
    from raftoral.kv import Reader, Transaction
    from raftoral.machines import commands
    from raftoral.machines.base import Result
    from raftoral.machines.context import CommandContext

BATCHES_MAX: Final = 20_000
"""How many batches a stream keeps."""

STORED_BATCH_BYTES_MAX: Final = VALUE_BYTES_MAX
"""The size limit of a stored batch. It is above `BATCH_BYTES_MAX`, since encryption may double a batch's size."""


class Head(NamedTuple):
    """The record of a stream. All fields are 0 before the first `Emit`.

    ``created`` is the log index of that command, which differs between the streams of runs with the same id. ``end`` is
    the number of items emitted so far. The batches up to the offset ``trimmed`` were deleted to make room. ``size`` is
    the bytes of the stored keys and batches, and ``batches`` their number.
    """

    created: int = 0
    end: int = 0
    trimmed: int = 0
    size: int = 0
    batches: int = 0


def head_of(reader: Reader, run_id: RunId) -> Head:
    """Return the record of a run's stream."""
    data = reader.get(keyspace.stream_key(run_id))
    return Head() if data is None else Head(*unpack_record(data))


def append(context: CommandContext, command: commands.Emit) -> Result:
    """Append a batch to the stream of a live run, and return the stream's new end.

    The command has ``count`` items, which follow the offset ``base``.
    """
    txn, end = context.txn, command.base + command.count
    if not command.base < end <= INT_MAX or len(command.batch) > STORED_BATCH_BYTES_MAX:
        raise UsageError(f"a batch counts items, and has at most {STORED_BATCH_BYTES_MAX:,} bytes")
    run = runs.find(txn, command.run_id)
    # Only the node that executes the run, its *owner*, may append. The run gets a higher `epoch` with each new owner,
    # so a late batch of a former owner is refused.
    if run is None or not run.live or not run.owner or run.epoch != command.epoch:
        return refused_result("stale", "the run has ended, or has another owner")
    head = head_of(txn, run.id)
    # A batch must start exactly where the stream ends. So a command that is proposed twice appends only once.
    if head.end != command.base:
        return refused_result("stale", "the stream has another length")
    head = head._replace(created=head.created or context.index, end=end)
    # A command without a batch only counts items that were dropped.
    if command.batch:
        # The batch of an encrypted run must be encrypted (*sealed*) too, or this raises. A run that was encrypted only
        # after its start is exempt, since a plain batch may still have been on its way.
        if run.encrypted:
            check_sealed(run, unpack_value(command.batch))
        key = keyspace.batch_key(run.id, end)
        size = head.size + len(key) + len(command.batch)
        # `head` already counts the new batch, but it is stored only afterwards, so the trim cannot delete it.
        head = _trim(txn, run.id, head._replace(size=size, batches=head.batches + 1))
        txn.put(key, command.batch)
        # This is no event of the history. It tells the local node that the stream has new items.
        context.events.append(Emitted(run.id))
    txn.put(keyspace.stream_key(run.id), pack_record(head))
    return ok_result(end)


def _trim(txn: Transaction, run_id: RunId, head: Head) -> Head:
    """Delete the oldest batches until the stream is within its limits."""
    trimmed, size, batches = head.trimmed, head.size, head.batches
    if size <= STREAM_BYTES_MAX and batches <= BATCHES_MAX:
        return head
    oldest = []
    for key, batch in txn.scan(
        keyspace.batches_prefix(run_id), keyspace.batch_key(run_id, trimmed + 1)
    ):
        oldest.append(key)
        trimmed, size, batches = _end_of(key), size - len(key) - len(batch), batches - 1
        if size <= STREAM_BYTES_MAX and batches <= BATCHES_MAX:
            break
    for key in oldest:
        txn.delete(key)
    return head._replace(trimmed=trimmed, size=size, batches=batches)


def has_applied(reader: Reader, command: commands.Emit) -> bool:
    """Return whether an `Emit` was applied, provided that its proposer has sent no later one."""
    end = command.base + command.count
    if command.batch:
        # Compare the bytes, since another owner may have stored another batch that ends at the same offset.
        return reader.get(keyspace.batch_key(command.run_id, end)) == command.batch
    return head_of(reader, command.run_id).end == end


def page(reader: Reader, run_id: RunId, head: Head, offset: int) -> list[tuple[int, bytes]]:
    """Return the first batches that end after ``offset``, as pairs (end, batch). Empty only if there are none."""
    # A reader whose items have been trimmed continues with the oldest batch that is left.
    start = max(offset, head.trimmed)
    batches: list[tuple[int, bytes]] = []
    if start >= head.end:
        return batches
    size = 0
    for key, batch in reader.scan(
        keyspace.batches_prefix(run_id), keyspace.batch_key(run_id, start + 1)
    ):
        end, size = _end_of(key), size + len(batch)
        batches.append((end, batch))
        # A page stops growing once it has reached the limits of a single batch.
        is_page_full = size >= BATCH_BYTES_MAX or end - start >= BATCH_ITEMS_MAX
        if end == head.end or is_page_full:
            break
    return batches


def _end_of(key: bytes) -> int:
    """Return the offset at which a batch ends, from the last eight bytes of its key."""
    return keyspace.number_of(key[-8:])
