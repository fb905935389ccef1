"""Deleting runs in one group: what is removed, what is kept, and late or racing commands."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftoral.codec import pack
from raftoral.ids import Index, RunId, Version
from raftoral.machines import commands, keyspace, send_queue
from raftoral.machines.records import counters, purged_runs, runs
from raftoral.machines.runs import deletion
from raftoral.replay.history import CellSet, ContinuedAsNew, RunEnded
from tests.machines.group import FAILED, Group, R, command_of

DONE = RunEnded("completed", "a secret")
DAY = 86_400_000


def deliver(group, count=1_000):
    """Carry messages of the send queue to the group itself, and raise its watermark if none is left."""
    for _ in range(count):
        if not (waiting := group.waiting()):
            group.apply(commands.Passed(1, send_queue.oldest_number(group.state)))
            return
        number = min(waiting)
        group.apply(commands.Delivered(1, number, number, command_of(waiting[number])))
        group.apply(commands.MessagesDone([number]))


def survey(group, request="d"):
    """Return what the group has of the family of ``r``."""
    *_, found = deletion.survey(group.state, group.index, R, request)
    return found


def command(group, request="d"):
    """Return the command that deletes ``r`` as it is now."""
    found = survey(group, request)
    return deletion.command_for(R, request, found, [found])


def delete(group, request="d"):
    """Delete ``r`` and its descendants."""
    result = group.apply(command(group, request))
    deliver(group)
    return result


def stored_ids(group):
    """Return the ids of the runs that have any key."""
    keys = (key for key, _ in group.state.scan(b"r/"))
    return {key.split(b"/")[1].decode().replace("\x01", "/") for key in keys}


def age(group, millis):
    """Make the group older, and purge what has expired."""
    before = keyspace.number_of((group.state.get(keyspace.AGE) or bytes(8))[:8])
    group.state.put(keyspace.AGE, keyspace.u64(before + millis) + keyspace.u64(group.now))
    assert group.apply(commands.Forget(1_000))[0] == "ok"


def family(*paths):
    """Return a group with the failed run ``r``, and a failed detached child at each path."""
    group = Group()
    group.start()
    for path in paths:
        group.ask(path, close="abandon", detached=True)
    deliver(group)
    for run_id in (*(f"r/0/{path}" for path in paths), "r"):
        group.settle(RunEnded("failed", FAILED), run_id=run_id)
    return group


def start(group, **fields):
    """Start ``r`` with other fields than the usual ones."""
    first = commands.StartRun(R, "w", Version(1), "m", pack({"x": 1}), Index(0))
    return group.apply(replace(first, **fields))


def test_a_run_goes_with_its_generations_mail_attributes_and_counts():
    """No key or value of the state has its data, and what is left expires."""
    group = Group()
    group.apply(commands.CountRuns(100))
    start(group, search=["customer"])
    group.settle(CellSet("customer", "a secret"), ContinuedAsNew({"x": "a secret"}))
    group.signal("unread", "s-1", "a secret")
    group.settle(CellSet("customer", "a secret"), RunEnded("failed", FAILED))
    assert delete(group) == ["ok", deletion.DONE, 1]
    assert not stored_ids(group)
    assert not any(counters.counts(group.state).values())
    assert not [*counters.causes(group.state)]
    assert not [pair for pair in group.state.items().items() if b"a secret" in b"".join(pair)]
    group.forget()
    for prefix in (keyspace.REMOVABLE, keyspace.NOTES, keyspace.REMOVED_IDS):
        assert not [*group.state.scan(prefix)], "nothing is left in the end"


def test_only_the_family_goes_and_not_runs_with_similar_ids():
    """The keys of all these ids are adjacent."""
    group = family("a", "a-b", "a0", "a/b", "é")
    others = {"r0", "r-1", "r.", "rr", "q"}
    for run_id in others:
        group.start(run_id)
        group.ask(run_id=run_id, close="abandon", detached=True)
        deliver(group)
        group.settle(DONE, run_id=f"{run_id}/0/kid")
    assert delete(group) == ["ok", deletion.DONE, 6]
    assert stored_ids(group) == others | {f"{each}/0/kid" for each in others}


@pytest.mark.parametrize(("id_retention", "reserved_days"), [(30 * DAY, 30), (7 * DAY, 7)])
def test_the_id_stays_reserved_as_long_as_without_the_deletion(id_retention, reserved_days):
    """A repeated start must not do the work again."""
    group = Group()
    start(group, id_retention=id_retention)
    group.settle(DONE)
    delete(group)
    age(group, reserved_days * DAY - 100_000)
    refused = group.start()
    assert refused[:2] == ["refused", "result_expired"]
    assert "deleted on request" in refused[2]
    age(group, 200_000)
    assert group.start()[:2] == ["ok", "started"]


def test_a_duplicate_leaves_the_next_run_with_that_id_alone():
    """Both a late command and a resent request get the first result."""
    group = family()
    first = command(group)
    group.apply(first)
    start(group, policy="retry_failed")
    assert group.run().key_generation == 1, "no idempotency key is used again"
    group.settle(DONE)
    for duplicate in (first, command(group)):
        assert group.apply(duplicate) == ["ok", deletion.DONE, 1]
    assert stored_ids(group) == {"r"}


@pytest.mark.parametrize("ends_again", [False, True])
def test_a_retry_after_the_survey_wins(ends_again):
    """The whole family stays, also if the retried run has ended again."""
    group = family("kid")
    late = command(group)
    group.retry(R)
    if ends_again:
        group.settle(DONE)
    assert group.apply(late)[:2] == ["refused", "run_conflict"]
    deliver(group)
    assert stored_ids(group) == {"r", "r/0/kid"}


def test_a_locked_child_cannot_be_retried_until_the_lock_is_lifted_or_expires():
    """A proposer that dies leaves no permanent lock."""
    for unlock in (
        lambda group: group.apply(commands.LockFamily(R, False)),
        lambda group: age(group, deletion.LOCK_MS + 10_000),
    ):
        group = family("kid")
        group.apply(commands.LockFamily(R, True))
        assert group.retry("r/0/kid")[:2] == ["refused", "unavailable"]
        unlock(group)
        assert group.retry("r/0/kid")[0] == "ok"


def test_a_child_that_is_retried_before_a_late_message_survives_it():
    """Without a lock, the epoch still protects a live run."""
    group = family("kid", "other")
    group.apply(command(group))
    group.retry(RunId("r/0/kid"))
    deliver(group)
    assert stored_ids(group) == {"r/0/kid"}


def test_a_family_is_not_quiescent_while_a_start_may_arrive():
    """A detached child exists before its group knows of it."""
    group = Group()
    group.start()
    group.ask(close="abandon", detached=True)
    group.settle(DONE)
    assert (survey(group).runs, survey(group).is_quiescent) == (1, False), "it is in the send queue"
    deliver(group, 1)
    assert survey(group).live == "r/0/kid"
    group.settle(DONE, run_id="r/0/kid")
    assert not survey(group).is_quiescent, "a duplicate would start the child again"
    deliver(group)
    assert survey(group).is_quiescent


def test_large_families_and_histories_take_many_bounded_entries(monkeypatch):
    """The id cannot be used while keys of its run remain."""
    monkeypatch.setattr(deletion, "KEYS_MAX", 5)
    group = Group()
    group.start()
    for number in range(6):
        group.ask(f"kid{number}", close="abandon", detached=True)
        deliver(group)
        cells = [CellSet("n", each) for each in range(3 * number)]
        group.settle(*cells, DONE, run_id=f"r/0/kid{number}")
    group.settle(DONE)
    entry = command(group)
    assert group.apply(entry) == ["ok", deletion.UNFINISHED, 7]
    assert runs.find(group.state, R) is None
    assert start(group, policy="retry_failed")[:2] == ["refused", "unavailable"]
    while group.waiting():
        before = len([*group.state.scan(b"r/")])
        deliver(group, 1)
        assert 0 <= before - len([*group.state.scan(b"r/")]) <= 5
    assert not stored_ids(group)
    assert group.apply(entry) == ["ok", deletion.DONE, 7]


def test_a_deletion_first_finishes_the_purge_of_another_run(monkeypatch):
    """A group remembers only one unfinished deletion."""
    monkeypatch.setattr(deletion, "KEYS_MAX", 5)
    group = Group()
    group.start("old")
    group.settle(*(CellSet("n", each) for each in range(9)), DONE, run_id="old")
    group.forget(limit=2)
    group.start()
    group.settle(DONE)
    entry = command(group)
    assert group.apply(entry)[1] == deletion.UNFINISHED
    assert group.run().status == "completed"
    while group.apply(entry)[1] != deletion.DONE:
        pass
    assert not stored_ids(group)


def test_the_expiry_of_deleted_generations_does_not_hit_a_later_run_with_that_id():
    """The entry for generation 0 is due after a week. By then the id names a run that keeps its own for a month."""
    group = Group()
    group.start()
    group.settle(ContinuedAsNew({"x": 2}))
    group.settle(RunEnded("failed", FAILED))
    delete(group)
    start(group, policy="retry_failed", retention=1, id_retention=1)
    group.settle(DONE)
    age(group, 100_000)
    assert purged_runs.find(group.state, R) is None
    for continues in (False, True):
        copy = Group()
        copy.state, copy.index = type(group.state)(group.state.items()), group.index
        start(copy, retention=30 * DAY)
        if continues:
            copy.settle(ContinuedAsNew({"x": 2}))
        age(copy, 8 * DAY)
        assert runs.history(copy.state, R, generation=0)
        copy.settle(DONE)
        assert copy.forget() == ["r"]
        assert not stored_ids(copy)


@pytest.mark.parametrize(
    "bad",
    [
        commands.Delete(RunId("r/0/kid"), Index(99), "d", 1),
        commands.Delete(R, Index(99), "d", 1, ["q/0/kid"], [1]),
        commands.Delete(R, Index(99), "d", 1, ["r/0/kid"], []),
        commands.DeleteDescendants(RunId("r/0"), Index(99)),
        commands.DeleteDescendants(R, Index(99), "q/0/kid"),
    ],
)
def test_a_malformed_command_deletes_nothing(bad):
    """Its ids must be those of one family."""
    group = family("kid")
    assert group.apply(bad)[:2] == ["refused", "usage"]
    assert stored_ids(group) == {"r", "r/0/kid"}
