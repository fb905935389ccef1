"""`Emit`: what fences it, how a stream is trimmed, and when it is deleted."""

import pytest

from raftoral.codec import Sealed, pack
from raftoral.ids import Index, NodeId, Version
from raftoral.machines import commands, keyspace
from raftoral.machines.runs import streams
from raftoral.replay.activity.streams import STREAM_BYTES_MAX
from raftoral.replay.history import ContinuedAsNew, RunEnded
from tests.machines.group import FAILED, Group, R


@pytest.fixture
def group():
    """A group with the live run ``r``."""
    group = Group()
    group.start()
    return group


def emit(group, batch=b"batch", count=1):
    """Return the command that the owner would propose next."""
    end = streams.head_of(group.state, R).end
    return commands.Emit(R, group.run().epoch, end, count, batch)


def stored(group):
    """Return the keys and values of the stream."""
    return dict(group.state.scan(keyspace.stream_key(R)))


def page(group, offset=0):
    """Return the page after an offset."""
    return streams.page(group.state, R, streams.head_of(group.state, R), offset)


def test_a_batch_changes_nothing_but_the_stream(group):
    """A run has no key of a stream before its first item, and its record and history stay as they are."""
    assert stored(group) == {}
    run, history = group.run(), group.history()
    assert group.apply(emit(group, count=3)) == ["ok", 3]
    assert group.told() == ["Emitted"]
    assert (group.run(), group.history(), page(group)) == (run, history, [(3, b"batch")])


def test_a_resend_adds_nothing(group):
    """Its proposer can see that it was applied, and that another batch for the same position was not."""
    command, other = emit(group), emit(group, b"other")
    assert not streams.has_applied(group.state, command)
    group.apply(command)
    before = stored(group)
    assert group.apply(command)[:2] == group.apply(other)[:2] == ["refused", "stale"]
    assert stored(group) == before
    assert streams.has_applied(group.state, command)
    assert not streams.has_applied(group.state, other)


@pytest.mark.parametrize(
    "change",
    [
        lambda group: group.apply(
            commands.TakeOver(group.run().owner, [*map(NodeId, (1, 2, 3))], 9)
        ),
        lambda group: group.apply(commands.Terminate(R, "")),
        lambda group: group.settle(ContinuedAsNew([])),
        lambda group: group.settle(RunEnded("completed", 1)) and group.forget(),
    ],
    ids=["another owner", "ended", "another generation", "purged"],
)
def test_a_late_batch_is_refused(group, change):
    """It was proposed in an epoch that is over."""
    command = emit(group)
    change(group)
    assert group.apply(command)[:2] == ["refused", "stale"]
    assert stored(group) == {}


@pytest.mark.parametrize(
    ("batch", "count"), [(b"x", 0), (b"x", 2**63 - 1), (bytes(streams.STORED_BATCH_BYTES_MAX + 1), 1)],
    ids=["no item", "too many", "too large"],
)  # fmt: skip
def test_a_malformed_batch_is_refused(group, batch, count):
    """It changes nothing."""
    group.apply(emit(group))
    before = stored(group)
    assert group.apply(emit(group, batch, count))[:2] == ["refused", "usage"]
    assert stored(group) == before


def test_an_encrypted_run_takes_only_sealed_batches():
    """A node without the keys cannot store plain text in it."""
    group, sealed = Group(), pack(Sealed(bytes(16), b"cipher"))
    group.apply(commands.StartRun(R, "w", Version(1), "m", sealed, Index(0)))
    assert group.apply(emit(group, pack("plain")))[:2] == ["refused", "codec_failed"]
    assert group.apply(emit(group, sealed)) == ["ok", 1]


def test_dropped_items_only_advance_the_end(group):
    """They wake no reader."""
    assert group.apply(emit(group, b"", 5)) == ["ok", 5]
    assert (group.told(), page(group)) == ([], [])
    group.apply(emit(group))
    assert page(group) == page(group, 5) == [(6, b"batch")]
    assert page(group, 6) == page(group, 99) == []


def test_the_oldest_batches_are_trimmed_by_size(group):
    """The size includes the keys."""
    batch = bytes(128 * 1024)
    for _ in range(70):
        group.apply(emit(group, batch))
    batches = [*group.state.scan(keyspace.batches_prefix(R))]
    size = sum(len(key) + len(value) for key, value in batches)
    assert STREAM_BYTES_MAX - len(batch) < size == streams.head_of(group.state, R).size
    assert size <= STREAM_BYTES_MAX
    assert page(group) == [(70 - len(batches) + 1, batch)]


def test_the_oldest_batches_are_trimmed_by_number(group, monkeypatch):
    """A page has all that are left."""
    monkeypatch.setattr(streams, "BATCHES_MAX", 3)
    for number in range(10):
        group.apply(emit(group, b"%d" % number, 2))
    assert page(group) == [(16, b"7"), (18, b"8"), (20, b"9")]
    assert page(group, 17) == [(18, b"8"), (20, b"9")]


def test_a_stream_is_deleted_with_its_run_in_bounded_steps(group):
    """Earlier generations expire without it."""
    for _ in range(12):
        group.apply(emit(group))
    group.settle(ContinuedAsNew([]))
    assert group.forget() == []
    assert len(page(group)) == 12
    group.settle(RunEnded("completed", 1))
    assert group.forget(5) == [R]
    assert stored(group)
    for _ in range(5):
        group.forget(5)
    assert [*group.state.scan(keyspace.run_prefix(R))] == []


def test_a_run_that_replaces_another_has_a_new_stream(group):
    """Its mark differs, although both runs started in the same millisecond."""
    group.apply(emit(group))
    old = streams.head_of(group.state, R)
    group.settle(RunEnded("failed", FAILED))
    again = commands.StartRun(
        R, "w", Version(1), "m", pack({"x": 1}), Index(0), commands.RETRY_FAILED
    )
    assert group.apply(again)[:2] == ["ok", "started"]
    assert stored(group) == {}
    group.apply(emit(group))
    assert streams.head_of(group.state, R).created != old.created
