"""An acknowledged message is received or reported, a refused one stays refused, and an id names one request."""

from dataclasses import replace

import pytest

from raftoral.codec import pack
from raftoral.ids import Index, Version
from raftoral.machines import commands, deduplication
from raftoral.machines.runs import mail, signal_mail, update_mail
from raftoral.replay.history import (
    ActivityEnded,
    RunEnded,
    TimerFired,
    TimerStarted,
    UpdateAnswered,
    encode,
)
from raftoral.replay.rules import CURRENT, RELEASE_0_4
from tests.machines.group import FAILED, Group, R

DONE = RunEnded("completed", None)
START = commands.StartRun(R, "w", Version(1), "m", pack({"x": 1}), Index(0), rules=CURRENT.number)


def started(rules=CURRENT):
    """Return a group with one run."""
    group = Group()
    group.apply(replace(START, rules=rules.number))
    return group


def signal(name="go", signal_id="one", payload=1):
    """Return a signal of format 4."""
    return commands.Signal(R, name, signal_id, pack(payload), ordered=True)


def update(name="add", update_id="u", payload=1, sent=None):
    """Return an update of format 4; ``sent`` is its payload before validation."""
    digest = update_mail.payload_digest(pack(payload if sent is None else sent))
    return commands.Update(R, name, update_id, pack(payload), sent=digest)


def settlement(group, *events, **fields):
    """Return the owner's settlement at the current end of the history."""
    run = group.run()
    return commands.Settle(R, run.epoch, run.length, run.chain, [*map(encode, events)], **fields)


def unread(group):
    """Return the run's unread messages."""
    return mail.describe_unread(group.state, group.run())


@pytest.mark.parametrize("end", [DONE, RunEnded("failed", FAILED)])
def test_an_ended_run_reports_its_unread_signals_oldest_first(end):
    """A pending update is refused by the end, and purging removes the rest."""
    group = started()
    for command in (signal("b", "1"), update(), signal("a", "2")):
        group.apply(command)
    assert unread(group) == ["signal b (1)", "update add (u)", "signal a (2)"]
    group.settle(end)
    assert unread(group) == ["signal b (1)", "signal a (2)"]
    assert group.forget() == [R]
    assert not [key for key, _ in group.state.scan(b"r/")]


@pytest.mark.parametrize(("rules", "kept"), [(0, []), (CURRENT.number, ["signal go (one)"])])
def test_an_older_run_keeps_its_signals_only_after_the_upgrade(rules, kept):
    """Nodes of 0.4 delete them, so the settlement decides."""
    group = started(RELEASE_0_4)
    group.signal("go", "one")
    group.apply(settlement(group, DONE, rules=rules))
    assert unread(group) == kept


def test_a_timer_does_not_fire_past_an_older_message():
    """The owner has to decide again."""
    group = started()
    group.settle(TimerStarted("go", 1))
    timeout = settlement(group, TimerFired("go"), empty=[mail.mailbox_name(mail.SIGNAL, "go")])
    group.apply(signal())
    assert group.apply(timeout)[:2] == ["refused", "stale"]


@pytest.mark.parametrize("goes_on", [False, True])
def test_a_signal_is_late_only_if_the_timer_ended_the_code(goes_on):
    """A duplicate gets the same response as the original."""
    group = started()
    group.settle(TimerStarted("go", 1), TimerFired("go"))
    assert group.apply(signal()) == ["ok", "delivered", signal_mail.AFTER_TIMER]
    if goes_on:
        group.settle(ActivityEnded("step", pack(["f", [], {}]), True, None, 1))
    group.settle(DONE)
    assert signal_mail.is_late(group.state, group.run(), "one") != goes_on
    assert group.apply(signal())[:2] == (["ok", "seen"] if goes_on else ["refused", "run_ended"])


@pytest.mark.parametrize("stored_by_0_4", [False, True])
def test_a_retry_from_before_format_3_receives_accepted_updates_again_and_no_refused_one(
    stored_by_0_4,
):
    """Both a handler's rejection and the end of the run are final."""
    group = started()
    group.settle(ActivityEnded("step", pack(["f", [], {}]), False, FAILED, 1))
    for update_id in ("rejected", "accepted", "pending"):
        command = update(update_id=update_id)
        group.apply(replace(command, sent=b"") if stored_by_0_4 else command)
    group.settle(UpdateAnswered("add", "rejected", 1, False, FAILED))
    group.settle(UpdateAnswered("add", "accepted", 1, True, 2))
    group.settle(RunEnded("failed", FAILED))
    assert group.apply(commands.RetryRun(R, 0, keeps_refusals=stored_by_0_4))[0] == "ok"
    assert unread(group) == ["update add (accepted)"]
    assert update_mail.answer_of(group.state, R, "rejected") == (False, FAILED)
    assert group.apply(update(update_id="pending"))[:2] == ["refused", "run_ended"]


@pytest.mark.parametrize("ordered", [False, True])
def test_a_signal_id_ignores_the_payload_but_not_the_name(ordered):
    """This holds for ids of earlier formats too."""
    group = started()
    group.apply(replace(signal(), ordered=ordered))
    assert group.apply(signal(payload=2)) == ["ok", "seen"]
    assert group.apply(signal("other"))[:2] == ["refused", "run_conflict"]


def test_an_update_id_names_one_payload_in_either_form():
    """A duplicate matches as it was sent, or as it was validated."""
    group = started()
    group.apply(update(payload=[1, "default"], sent=[1]))
    group.settle(UpdateAnswered("add", "u", [1, "default"], True, 2))
    group.settle(caught_up=True)
    for same in (update(payload=[1, "another default"], sent=[1]), update(payload=[1, "default"])):
        assert group.apply(same)[:2] == ["ok", "answered"]
    for other in (update(payload=[2]), update("take", payload=[1, "default"])):
        assert group.apply(other)[:2] == ["refused", "run_conflict"]


@pytest.mark.parametrize("compared", [False, True])
def test_a_request_id_names_one_operation(compared):
    """Arguments are compared only if their digest was stored."""
    group = started()
    group.apply(commands.Pause(R, "why", "x", compared=compared))
    group.apply(commands.Resume(R, "y", compared=compared))
    assert group.apply(commands.Pause(R, "why", "x", compared=True)) == ["ok", "paused"]
    for other in (commands.Terminate(R, "why", "x"), commands.Cancel(R, "why", "x")):
        assert group.apply(other)[:2] == ["refused", "run_conflict"]
    assert group.apply(commands.Pause(R, "else", "x"))[0] == ("refused" if compared else "ok")
    assert group.run().status == "running"


def test_a_start_id_names_one_start():
    """A duplicate matches as it was sent, or as it was validated."""

    def start(given, sent, policy=commands.REJECT):
        digest = deduplication.start_digest([policy], pack(sent))
        return replace(START, input=pack(given), policy=policy, request="x", sent=digest)

    group = Group()
    group.apply(start([1, "default"], [1]))
    for same in (start([1, "another default"], [1]), start([1, "default"], [1, "default"])):
        assert group.apply(same)[:2] == ["ok", "joined"]
    for other in (
        start([2], [2]),
        start([1, "default"], [1], commands.RETRY_FAILED),
        replace(start([1], [1]), name="v"),
    ):
        assert group.apply(other)[:2] == ["refused", "run_conflict"]


def test_a_start_id_without_a_digest_still_deduplicates():
    """Its stored input is compared."""
    group, old = Group(), replace(START, policy=commands.REJECT, request="x")
    group.apply(old)
    new = replace(old, sent=deduplication.start_digest([], old.input))
    assert group.apply(new)[:2] == ["ok", "joined"]
    assert group.apply(replace(new, input=pack({"x": 2})))[:2] == ["refused", "run_conflict"]
