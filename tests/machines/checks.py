"""What holds in the state of an execution group after every command."""

from __future__ import annotations

from collections import Counter
from functools import lru_cache
from typing import TYPE_CHECKING

from raftoral.codec import unpack_record
from raftoral.ids import RunId
from raftoral.machines import keyspace, send_queue
from raftoral.machines.children import children
from raftoral.machines.queues import queues
from raftoral.machines.records import parent_index, runs, search
from raftoral.machines.runs import listing, retention
from raftoral.machines.starts.transitions import SECTIONS

if TYPE_CHECKING:
    from raftoral.kv import MemoryKeyValue

INDEXES = (keyspace.ALARMS, b"a/", b"o/", b"p/", b"e/", b"l/")


def check_queues(state: MemoryKeyValue) -> None:
    """Check that queues count the calls that wait and hold permits, within their limits."""
    counted = [
        Counter(unpack_record(data)[0] for _, data in state.scan(prefix))
        for prefix in (queues.GRANTED, queues.WAITING)
    ]
    known = {each.name: each for each in queues.queues(state)}
    assert {*counted[0], *counted[1]} <= known.keys()
    tickets = [queues.Ticket(*unpack_record(data)) for _, data in state.scan(queues.GRANTED)]
    for name, queue in known.items():
        assert queue.starting == sum(each.awaits_start for each in tickets if each.queue == name)
        assert [queue.granted, queue.waiting] == [each[name] for each in counted]
        assert not queue.waiting or len([*state.scan(b"q/w/" + name.encode())]) == queue.waiting


def check_indexes(state: MemoryKeyValue) -> None:
    """Check that the indexes and counts hold what the records say, no more and no less."""
    check_queues(state)
    records = [run_id(key) for key, _ in state.scan(b"r/") if section_of(key) == b"s"]
    expected: set[bytes] = set()
    statuses: Counter[str] = Counter()
    waiting = dict(send_queue.messages(state))
    past: set[tuple[int, RunId]] = set()
    left_over = state.get(keyspace.PARTIAL_DELETE)
    for each in records:
        run = runs.find(state, each)
        assert run is not None
        expected |= set(runs._indexes(run))
        if run.parent:
            key = parent_index._key(run)
            if parent_index.is_complete(state) or state.get(key) is not None:
                expected.add(key)
        earlier = [n for n in generations(state, each) if n != run.generation]
        past |= {(n, each) for n in earlier if keyspace.history_prefix(each, n) != left_over}
        for path, data in search.cells(state, run).items():
            assert path in run.search
            expected.add(keyspace.list_key(search.facet(path, data), run.started_at, run.id))
        indexed = state.get(keyspace.owner_prefix(run.owner) + run.id.encode())
        assert keyspace.number_of(indexed) == run.idle_until
        statuses[run.status] += 1
        assert len(runs.history(state, run.id)) == run.length
        assert sum(map(len, runs.history(state, run.id))) == run.size
        parked = run.owner == 0 or bool(run.fault)
        assert parked == (run.status == runs.PARKED) or not run.live
        assert (run.status == runs.PAUSED) <= (run.paused is not None)
        if run.start_message:
            group, number = run.start_message
            assert state.get(keyspace.started_by_key(group, number, run.id)) is not None
        if run.end_message:
            message = waiting[run.end_message]
            assert isinstance(message, send_queue.Say)
            assert message.about == run.id
        if not run.live:
            assert not list(state.scan(keyspace.run_prefix(run.id) + b"t/"))
            assert not children.open_children(state, run.id)
    stored = {key for key, _ in state.scan(b"") if key[:2] in INDEXES}
    expiring = [*runs.expiring_histories(state)]
    void = {each for each in expiring if not retention.is_valid_expiry(state, *each)}
    stored -= {keyspace.removable_key(*each) for each in void}
    dues = {
        (n, each): due
        for due, n, each in expiring
        if (due, n, each) not in void and is_past(state, n, each)
    }
    assert dues.keys() == past, "each earlier history goes some day"
    stored -= {keyspace.removable_key(due, *which) for which, due in dues.items()}
    stored = {key for key in stored if not key.startswith(keyspace.alarm_key(0, ""))}
    assert stored == expected
    ids = {key[2:] for key, _ in state.scan(keyspace.REMOVED_IDS)}
    assert sorted(key[10:] for key, _ in state.scan(keyspace.FREE_IDS)) == sorted(ids)
    notes = sorted(key[2:] for key, _ in state.scan(keyspace.NOTES))
    assert sorted(key[10:] for key, _ in state.scan(keyspace.EXPIRING_NOTES)) == notes
    counters = {key[2:]: data for key, data in state.scan(keyspace.GENERATION_COUNTERS)}
    surveys = sorted(key[10:] for key, _ in state.scan(keyspace.DUE_COUNTERS))
    assert surveys == sorted(each for each, data in counters.items() if data)
    assert all(data or each.decode() in records for each, data in counters.items())
    counts = listing.counts(state)
    assert {status: n for status, n in counts.runs.items() if n} == statuses
    assert counts.send_queue == len(waiting)


def generations(state: MemoryKeyValue, run_id: RunId) -> list[int]:
    """Return the generations of a run that have a history."""
    prefix = keyspace.run_prefix(run_id) + b"h/"
    return sorted({keyspace.number_of(key[len(prefix) :][:8]) for key, _ in state.scan(prefix)})


def is_past(state: MemoryKeyValue, generation: int, run_id: RunId) -> bool:
    """Tell whether a generation is not the newest one of its run."""
    run = runs.find(state, run_id)
    assert run is not None, "an index names a run that is not there"
    return run.generation != generation


def make_old(state: MemoryKeyValue, now: int) -> None:
    """Make a group a hundred years older, so that the time of all that has ended is over."""
    age = keyspace.number_of((state.get(keyspace.AGE) or bytes(8))[:8])
    state.put(keyspace.AGE, keyspace.u64(age + 100 * 365 * 86_400_000) + keyspace.u64(now))


@lru_cache(4_096)
def section_of(key: bytes) -> bytes:
    """Return the row of `SECTIONS` that a key of a run belongs to. Fails if it has none."""
    name = key.split(b"/", 2)[2]
    rows = [each for each in SECTIONS if each == name or (b"/" in each and name.startswith(each))]
    assert len(rows) == 1, f"say in `transitions.SECTIONS` what becomes of {key}"
    return rows[0]


def run_id(key: bytes) -> RunId:
    """Return the run that a key belongs to."""
    return RunId(key.split(b"/")[1].decode().replace("\x01", "/"))
