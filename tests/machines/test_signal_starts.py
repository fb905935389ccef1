"""What a group does with a signal with start, in each state of its run."""

from dataclasses import replace

import pytest

from raftoral.codec import pack
from raftoral.ids import Index, Millis, Version
from raftoral.machines import commands
from raftoral.machines.children import lineage
from raftoral.machines.children.children import Parent
from raftoral.machines.queues import queued_runs
from raftoral.machines.records import runs
from raftoral.machines.runs import mail, signal_mail, update_mail
from raftoral.machines.starts.signal_starts import provisional_defaults
from raftoral.replay import history as h
from raftoral.replay.rules import CURRENT
from tests.machines.group import FAILED, Group, R

DONE = h.RunEnded("completed", None)
START = commands.StartRun(R, "w", Version(1), "m", pack({"x": 1}), Index(0), rules=CURRENT.number)


def send(group, signal_id, name="e", *, pinned=True, **start):
    """Send a signal with start, whose payload is its id."""
    encoded = replace(START, **start).encode()
    return group.apply(
        commands.SignalWithStart(R, name, signal_id, pack(signal_id), encoded, pinned)
    )


def plain(group, signal_id):
    """Send a signal without a start."""
    return group.apply(commands.Signal(R, "e", signal_id, pack(signal_id), ordered=True))


def received(signal_id):
    """Return the event that receives a signal."""
    return h.SignalReceived(f"e#{signal_id}", signal_id, signal_id)


def unread(group):
    """Return the ids of the unread signals."""
    return [signal_id for signal_id, _ in mail.SIGNAL.pending(group.state, R)]


def state(group):
    """Return the status, the generation and the unread signals."""
    return group.run().status, group.run().generation, unread(group)


@pytest.fixture
def group():
    """Return a group whose run was started by the signal ``a``, and has received it."""
    group = Group()
    assert send(group, "a") == ["ok", "started", 0]
    assert group.settle(received("a"))[0] == "ok"
    return group


def time_out(group):
    """Let a timer of the run fire."""
    group.settle(h.TimerStarted("t", Millis(group.now)))
    assert group.settle(h.TimerFired("t"))[0] == "ok"


def test_a_live_run_keeps_its_input_and_gets_each_id_once(group):
    """An id is refused for another name."""
    assert [send(group, each, input=pack({"x": 2}))[1] for each in "abb"] == [
        "seen",
        "delivered",
        "seen",
    ]
    assert (state(group), group.history()[0].input) == (("running", 0, ["b"]), {"x": 1})
    assert send(group, "b", "other")[:2] == ["refused", "run_conflict"]
    assert send(group, "c", version=Version(2))[0] == "ok"
    assert group.run().version == 1


def test_a_completed_run_starts_its_next_generation(group):
    """It gets the signal's settings and new keys, and remembers the ids."""
    group.settle(DONE)
    before = group.run()
    assert send(group, "a")[1] == "seen"
    assert group.run() == before
    assert (
        send(group, "b", version=Version(2), input=pack({"x": 2}), search=["k"])[1] == "restarted"
    )
    run = group.run()
    assert (state(group), run.version, run.key_generation, run.search) == (
        ("running", 1, ["b"]),
        2,
        1,
        ("k",),
    )
    assert group.history()[0].input == {"x": 2}
    assert h.decode(runs.history(group.state, R, generation=0)[-1]) == DONE
    assert run.epoch > before.epoch
    assert lineage.of_run(run) != lineage.of_run(before)
    assert send(group, "a")[1] == "seen"


@pytest.mark.parametrize("pinned", [False, True])
def test_an_unread_signal_restarts_the_run_in_the_entry_that_completes_it(group, pinned):
    """The latest start counts. Other messages carry over, and a restore repeats the same lineage."""
    before = group.run()
    send(group, "b")
    time_out(group)
    plain(group, "c")
    send(group, "d", input=pack({"x": 3}), pinned=pinned)
    group.apply(commands.Update(R, "u", "u1", pack(1), sent=b"1"))
    group.settle(DONE)
    run = group.run()
    assert (state(group), group.history()[0].input) == (("running", 1, ["b", "c", "d"]), {"x": 3})
    assert (run.wants_newest, run.owner, lineage.of_run(run)) == (
        not pinned,
        before.owner,
        lineage.of_run(before),
    )
    assert runs.oldest_update(group.state, R, "u") == ("u1", 1)
    assert not signal_mail.is_late(group.state, run, "c")


def test_other_unread_signals_restart_nothing(group):
    """They wait for the next signal with start, and come before it."""
    plain(group, "b")
    group.settle(DONE)
    assert state(group) == ("completed", 0, ["b"])
    send(group, "c")
    assert state(group) == ("running", 1, ["b", "c"])


def test_a_run_without_progress_is_not_restarted():
    """A signal that arrived during a generation gets one more, even if that generation has received nothing."""
    group = Group()
    send(group, "a")
    group.settle(DONE)
    assert state(group) == ("completed", 0, ["a"])
    send(group, "b")
    send(group, "c")
    group.settle(DONE)
    assert state(group) == ("running", 2, ["a", "b", "c"])
    group.settle(DONE)
    assert state(group) == ("completed", 2, ["a", "b", "c"])


@pytest.mark.parametrize(
    ("cluster_format", "receipt"),
    [
        (4, h.UpdateAnswered("u#0", "u1", 1, True, None)),
        (5, h.UpdateAnswered("u#0", "u1", 1, True, None)),
        (5, h.UpdateAnswered("u#0", "u1", 1, False, ["No", "", {}])),
        (5, h.UpdateAccepted("u#0", "u1", 1)),
    ],
)
def test_the_receipt_of_an_update_is_progress(cluster_format, receipt):
    """It gives an unread signal one more generation, once all members agree on that."""
    group = Group(cluster_format=cluster_format)
    send(group, "a")
    group.apply(commands.Update(R, "u", "u1", pack(1), sent=b"1"))
    assert group.settle(receipt, DONE)[0] == "ok"
    if cluster_format == 5:
        assert state(group) == ("running", 1, ["a"])
        group.settle(DONE)
    assert state(group) == ("completed", cluster_format - 4, ["a"])


def test_only_the_choice_of_a_version_replaces_the_defaults_of_a_restart():
    """A later signal does not change which they are, and the next generation has none."""
    group = Group(cluster_format=5)

    def migrate(x):
        run = group.run()
        move = commands.Migrate(R, run.epoch, run.chain, Version(2), "n", Index(0))
        return group.apply(replace(move, input=pack({"x": x})))[0]

    send(group, "a")
    send(group, "b", pinned=False, defaults=["x"])
    group.settle(DONE)
    send(group, "c", pinned=False)
    assert provisional_defaults(group.state, group.run()) == ["x"]
    assert (migrate(2), migrate(3), group.history()[0].input) == ("ok", "refused", {"x": 2})
    assert group.settle(h.ContinuedAsNew({"x": 9}, newest=True))[0] == "ok"
    assert provisional_defaults(group.state, group.run()) == []


def test_progress_outlasts_continuing_as_new(group):
    """The last generation need not be the one that has received a signal."""
    send(group, "b")
    send(group, "c")
    group.settle(DONE)
    group.settle(received("b"), h.ContinuedAsNew({"x": 9}))
    group.settle(DONE)
    assert (state(group), group.history()[0].input) == (("running", 3, ["c"]), {"x": 1})


def test_what_the_end_has_refused_stays_refused(group):
    """The id of a late signal can be sent again with a start."""
    group.apply(commands.Update(R, "u", "u1", pack(1), sent=b"1"))
    time_out(group)
    plain(group, "late")
    plain(group, "again")
    group.settle(DONE)
    assert send(group, "again")[1] == "restarted"
    assert unread(group) == ["again"]
    assert [each.id for each in mail.set_aside_of(group.state, R)] == ["late"]
    assert plain(group, "late")[:2] == ["refused", "run_ended"]
    assert update_mail.is_outlived(group.state, R, "u1")
    assert runs.oldest_update(group.state, R, "u") is None


def test_an_unread_signal_gets_a_start_from_its_duplicate(group):
    """Otherwise the acknowledged duplicate would be lost with it."""
    time_out(group)
    plain(group, "b")
    send(group, "b")
    group.settle(DONE)
    assert state(group) == ("running", 1, ["b"])


@pytest.mark.parametrize("status", ["failed", "cancelled", "terminated"])
def test_a_run_that_did_not_complete_waits_for_a_retry(group, status):
    """Its unread signals are kept, and restart it once the retry completes."""
    send(group, "b")
    if status == "terminated":
        group.apply(commands.Terminate(R, ""))
    else:
        group.settle(h.RunEnded(status, FAILED))
    assert send(group, "c")[:2] == ["refused", "run_ended"]
    assert send(group, "b")[1] == "seen"
    assert state(group) == (status, 0, ["b"])
    assert group.retry(R)[0] == "ok"
    group.settle(DONE)
    assert state(group) == ("running", 2, ["b"])


@pytest.mark.parametrize("end", [DONE, h.RunEnded("failed", FAILED)])
def test_a_purged_run_starts_although_its_id_is_reserved(group, end):
    """The next generation's number keeps the idempotency keys apart."""
    group.settle(end)
    while runs.find(group.state, R):
        group.now += 60_000
        if not group.run().retention < 10**6:
            runs.remove(group.state, run := group.run())
            runs.put(group.state, run._replace(retention=Millis(1)), None)
        group.apply(commands.Forget(100))
    assert group.start()[0] == "refused"
    assert send(group, "b")[1] == "started"
    assert state(group) == ("running", 1, ["b"])


def test_earlier_generations_expire_first(group):
    """That also holds if the next one has a shorter retention."""
    group.settle(DONE)
    send(group, "b", retention=Millis(1))
    group.settle(received("b"), DONE)
    assert [generation for _, generation, _ in runs.expiring_histories(group.state)] == [0, 1]
    assert group.forget() == ["r"]
    assert not [*group.state.scan(b"r/")]


def test_each_generation_waits_in_the_queue():
    """It releases the permit of the one before, and a pause outlasts the restart."""
    group, place = Group(), {"queue": "q", "priority": 5}
    send(group, "a", **place)
    first = group.run().queue[0]
    assert queued_runs.is_waiting(group.run())
    group.apply(commands.Grant(R, first))
    send(group, "b", **place)
    group.settle(received("a"), DONE)
    assert queued_runs.is_waiting(group.run())
    assert [each.ended for each in group.said()] == [[], [first], []]
    group.apply(commands.Grant(R, group.run().queue[0]))
    group.apply(commands.Pause(R, "wait", separate=True))
    send(group, "c", **place)
    group.settle(DONE)
    assert (group.run().reason, queued_runs.is_withdrawn(group.run())) == ("wait", True)


def test_a_cancellation_ends_with_its_generation(group):
    """The code has caught it and returned. Its late duplicate does not reach the next generation."""
    cancel = commands.Cancel(R, "", "request")
    group.apply(cancel)
    send(group, "b")
    group.settle(DONE)
    group.apply(cancel)
    assert (group.kinds(), group.run().cancel_asked) == (["RunStarted"], False)


def test_a_schedule_learns_that_its_run_is_live_again():
    """The report of the end is withdrawn."""
    group, parent = Group(), Parent("s", 0, "", True, Index(1)).encode()
    start = replace(START, run_id="s@1")
    group.apply(replace(start, parent=parent))
    group.settle(DONE, run_id="s@1")
    result = group.apply(commands.SignalWithStart("s@1", "e", "a", pack(1), start.encode()))
    assert result == ["ok", "restarted", group.index]
    assert group.said() == [commands.ScheduledLive("s", "s@1")]


def test_a_full_mailbox_refuses_unless_only_a_restart_can_empty_it(group, monkeypatch):
    """A refused signal changes nothing."""
    monkeypatch.setattr(mail, "MAILBOX_MAX", 1)
    plain(group, "b")
    assert send(group, "c")[:2] == ["refused", "limit_exceeded"]
    group.settle(DONE)
    assert send(group, "c")[1] == "restarted"


@pytest.mark.parametrize(
    "start",
    [
        {"run_id": "other"},
        {"parent": b"\x90"},
        {"rules": 99},
        {"input": b"\xc1"},
        {"search": [""]},
        {"queue": "q", "priority": 0},
    ],
)
def test_an_invalid_start_is_refused_although_the_run_is_live(group, start):
    """Stored, it would make the group refuse the run's end."""
    assert send(group, "b", **start)[0] == "refused"
    assert unread(group) == []
