"""After a restore, a timer does not win against a message that was lost."""

import time
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest

from raftoral import (
    BlockingNode,
    Callback,
    Compute,
    ContinueAsNew,
    Flow,
    Now,
    Race,
    ReceiveSignal,
    Registry,
    RunRef,
    Sleep,
    SleepUntil,
    Update,
    activity,
    durable,
)
from raftoral.cli import main
from raftoral.cli.runs import bulk
from raftoral.interface.explanations import why
from raftoral.machines.runs.restored_runs import REASON, TIMER_REASON
from raftoral.runtime.backup import rebootstrap
from tests.restoring import as_operator, restore_as_1_2
from tests.runtime.backup.overdue_timers import has_started_timer
from tests.waiting import until

pytestmark = [pytest.mark.long]

SECONDS = 3600
DONE = {}


@activity("note", idempotent=True)
def note(run: str, what: str) -> None:
    """Record what a run has done."""
    DONE.setdefault(run, []).append(what)


def listen(run):
    """Note each change until the signal ``stop``."""
    while (change := (yield from ReceiveSignal("change", str))) != "stop":
        yield from Compute(None, note, run, change).best_effort()


@durable
def renew(run: str, due: datetime | None = None, left: int = 3) -> Flow[None]:
    """Renew three times at one date, and continue as new after each event."""
    due = due or (yield from Now()) + timedelta(seconds=SECONDS)
    first = yield from Race(
        None, due=SleepUntil(due), plan=Update("plan", str), stop=ReceiveSignal("stop")
    )
    yield from Compute(None, note, run, first.name)
    left -= first.name == "due"
    if left and first.name != "stop":
        yield from ContinueAsNew(run, due, left)


@durable
def wait(run: str) -> Flow[object]:
    """Wait in the way that the run's name says."""
    span = timedelta(seconds=SECONDS)
    if run == "sleep":
        return (yield from Sleep(span))
    if run == "branch":
        return (yield from Race(None, due=Sleep(span), stop=listen(run))).name
    if run == "ask":
        return (yield from Race(None, due=Sleep(span), end=RunRef("sleep").result())).name
    if run == "callback":
        callback = yield from Callback("c", int).timeout(span)
        yield from Compute(None, note, run, callback.token)
        return (yield from callback.wait())
    paid = yield from ReceiveSignal("paid", int).timeout(span)
    if run == "once":
        yield from Compute(None, note, run, "expired").at_most_once()
    return paid


def node_of(folder, **settings):
    """Return a node with these workflows."""
    registry = Registry(workflows=[renew, wait], activities=[note])
    return BlockingNode(registry, data=folder, listen="127.0.0.1:0", groups=1, dev=True, **settings)


def test_overdue_timers_wait_in_a_cluster_that_release_1_2_has_restored(
    tmp_path, capsys, monkeypatch
):
    """Each kind of message is read while the run is parked, and a resume confirms no ``at_most_once`` step."""
    waits, loops = ["paid", "unpaid", "once", "branch", "callback", "cancel"], ["plan", "stop"]
    with node_of(tmp_path / "old") as node:
        for run in (*waits, *loops, "sleep"):
            node.start(renew if run in loops else wait, run, id=run)
        for run in {*waits, *loops, "sleep"} - {"callback"}:
            until(lambda run=run: has_started_timer(node.history(run)))
        until(lambda: "callback" in node.show("callback").waiting_for and "callback" in DONE)
        (tmp_path / "backup").write_bytes(b"".join(node.backup()))
    later = time.time_ns() + 2 * SECONDS * 10**9
    monkeypatch.setattr(rebootstrap, "time", SimpleNamespace(time_ns=lambda: later))
    new = str(tmp_path / "new")
    restore_as_1_2(tmp_path / "backup", new)

    def parks(*runs, reason=TIMER_REASON):
        until(lambda: all(node.show(run).reason.startswith(reason) for run in runs))

    def results(*runs):
        until(lambda: all(node.show(run).ended for run in runs))
        return [node.show(run).result for run in runs]

    with node_of(new) as node:
        node.advance_clock("3h")
        parks(*waits, *loops, "sleep")
        for run in (*waits, *loops):
            assert "The timer was due at 2" in why(node.show(run), 0).then, run
    with node_of(new) as node:
        node.signal("paid", "paid", 5)
        node.complete_callback(DONE.pop("callback")[0], 6)
        node.cancel("cancel")
        node.signal("branch", "change", "a")
        for run in loops:
            node.update(run, "plan", "pro")
        until(lambda: len(DONE) == 3)
        parks("branch", *loops)
        node.signal("branch", "change", "stop")
        node.signal("stop", "stop")
        assert results("paid", "callback", "branch", "cancel", "stop") == [5, 6, "stop", None, None]

        # One resume fires one timer, so a message can follow it.
        node.resume("plan")
        until(lambda: node.show("plan").generation == 2)
        parks("plan")
        node.update("plan", "plan", "team")
        until(lambda: node.show("plan").generation == 3)
        parks("plan")

        command = ["bulk", "resume", "--yes", "--node", new]
        until(lambda: main(command) == 0 and node.show("plan").ended)
        assert results("unpaid", "plan", "sleep") == [None] * 3
        parks("once", reason=REASON)
        main(command)
        assert "1  left out" in capsys.readouterr().out
        assert DONE == {
            "branch": ["a"],
            "plan": ["plan", "due", "plan", "due", "due"],
            "stop": ["plan", "stop"],
        }


def test_the_timers_of_a_closed_cluster_include_those_that_are_due_after_the_restore(tmp_path):
    """Also without a wait for a message. They fire at the reopening."""
    runs, new = ["sleep", "paid", "resumed", "ask"], str(tmp_path / "new")
    with node_of(tmp_path / "old") as node:
        for run in runs:
            node.start(wait, run, id=run)
            until(lambda run=run: has_started_timer(node.history(run)))
        (tmp_path / "backup").write_bytes(b"".join(node.backup()))
    assert main(["restore", str(tmp_path / "backup"), "--data", new]) == 0
    with node_of(new) as node, as_operator(node):
        node.advance_clock("3h")
        until(lambda: all(node.show(run).reason == TIMER_REASON for run in runs))
        node.signal("paid", "paid", 5)
        node.resume("resumed")
        until(lambda: all(node.show(run).ended for run in ("paid", "resumed")))
        assert (node.show("paid").result, node.show("sleep").status) == (5, "parked")
        node.reopen()
        until(lambda: all(node.show(run).status == "completed" for run in runs[:3]))
        until(lambda: node.show("ask").ended)


def test_a_start_that_is_repeated_while_the_cluster_is_closed_is_marked(tmp_path):
    """Its run waits for the lost messages that followed, and repeats no ``at_most_once`` step."""
    new, past = str(tmp_path / "new"), datetime.fromtimestamp(time.time() - SECONDS, UTC)
    with node_of(tmp_path / "old") as node:
        (tmp_path / "backup").write_bytes(b"".join(node.backup()))
    assert main(["restore", str(tmp_path / "backup"), "--data", new]) == 0
    with node_of(new) as node, as_operator(node):
        node.start(renew, "lost", past, id="lost")
        node.signal("once", "paid", 5, start=wait, input=["once"])
        until(lambda: node.show("lost").reason == TIMER_REASON)
        until(lambda: node.show("once").reason.startswith(REASON))
        node.signal("lost", "stop")
        until(lambda: node.show("lost").park_code == "closed")
        node.reopen()
        until(lambda: node.show("lost").ended)
        assert (DONE.pop("lost"), DONE.get("once")) == (["stop"], None)
    with node_of(new) as node:
        node.run(renew, "fresh", past, id="fresh")
        assert DONE.pop("fresh") == ["due"] * 3


@pytest.mark.parametrize("scopes", ["all", "read,act"])
def test_bulk_resume_fires_one_timer_after_another(scopes, tmp_path, monkeypatch):
    """Its pause between two rounds lasts here until the run has parked again."""
    new = str(tmp_path / "new")
    with node_of(tmp_path / "old") as node:
        node.start(renew, "late", id="late")
        until(lambda: has_started_timer(node.history("late")))
        (tmp_path / "backup").write_bytes(b"".join(node.backup()))
    assert main(["restore", str(tmp_path / "backup"), "--data", new]) == 0

    def settle(_seconds=0):
        until(lambda: node.show("late").status != "running")

    clock = SimpleNamespace(time=lambda: time.time() + 3 * SECONDS, sleep=settle)
    monkeypatch.setattr(bulk, "time", clock)
    with node_of(new, http="127.0.0.1:0") as node:
        node.advance_clock("3h")
        until(lambda: node.show("late").reason == TIMER_REASON)
        monkeypatch.setenv("RAFTORAL_TOKEN", node.create_token(scopes))
        assert main(["bulk", "resume", "--yes", "--node", node.node.url]) == 0
        assert DONE.pop("late") == ["due"] * 3
