"""A user's pause and the wait in a queue are separate holds; a restore mark is a third."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftoral.ids import Index, Millis, RunId
from raftoral.machines import send_queue
from raftoral.machines.commands import (
    Cancel,
    Delivered,
    Grant,
    MessagesDone,
    Park,
    Pause,
    Resume,
    Terminate,
)
from raftoral.machines.context import CommandContext
from raftoral.machines.queues import queued_runs, queues
from raftoral.machines.rebootstrap import reconcile
from raftoral.machines.runs import restored_runs
from raftoral.replay.history import ContinuedAsNew, RunEnded
from tests.machines.group import Group, R
from tests.machines.queued import Runs

A, B, C = map(RunId, "abc")


class Holds(Runs):
    """Run ``a`` has the only permit, and ``b`` and ``c`` wait."""

    def __init__(self, *, grants: bool = True) -> None:
        super().__init__(concurrency=1)
        self.convert = queued_runs.as_grant if grants else bytes
        for run_id in "abc":
            self.now += 1
            self.begin(run_id)

    def carry(self) -> None:
        """Carry all messages, and those that they cause."""
        while waiting := self.waiting():
            for number in waiting:
                self.carry_one(number)

    def carry_one(self, number: int) -> None:
        """Carry one message."""
        command = self.convert(self.waiting()[number].command)
        self.apply(Delivered(1, number, send_queue.oldest_number(self.state), command))
        self.apply(MessagesDone([number]))

    def do(self, *commands) -> None:
        """Apply commands and their messages."""
        for command in commands:
            self.now += 1
            assert self.apply(command)[0] == "ok"
            self.carry()

    def queue(self) -> tuple[int, int]:
        """Return how many runs have a permit, and how many wait."""
        found = queues.find(self.state, "q")
        return found.granted, found.waiting


def pause(run_id: RunId, reason: str = "audit") -> Pause:
    """Return the pause of this release."""
    return Pause(run_id, reason, separate=True)


@pytest.mark.parametrize("reason", ["audit", "", "it waits in queue q"])
def test_a_paused_run_gives_up_its_place_and_queues_again(reason: str) -> None:
    """Whatever the reason says."""
    group = Holds()
    group.do(pause(B, reason), pause(B, "again"))
    assert (group.run("b").reason, group.queue()) == (reason, (1, 1))
    group.do(Resume(B))
    assert (group.statuses(), group.queue()) == (["running", "paused", "paused"], (1, 2))
    group.do(Terminate(A, ""))
    assert group.statuses() == ["terminated", "paused", "running"]
    group.do(Terminate(C, ""))
    assert (group.run("b").status, group.queue()) == ("running", (1, 0))


@pytest.mark.parametrize("grants", [True, False], ids=["grant", "resume of release 0.3"])
@pytest.mark.parametrize("resumed", [False, True])
def test_a_grant_that_crosses_a_pause_is_void(grants: bool, resumed: bool) -> None:
    """The permit goes to the next run, also if the paused one has been resumed meanwhile."""
    group = Holds(grants=grants)
    group.apply(Terminate(A, ""))
    group.carry_one(*group.waiting())
    group.apply(pause(B))
    if resumed:
        group.apply(Resume(B))
    group.carry()
    assert (group.statuses()[1:], group.queue()) == (["paused", "running"], (1, resumed))


def test_a_run_that_has_started_keeps_its_permit_while_it_is_paused() -> None:
    """Also through a new generation, and when a recovery grants the permit again."""
    group = Holds()
    group.do(Terminate(B, ""), Terminate(C, ""), pause(A, "it waits in queue q"))
    assert not queued_runs.is_waiting(group.run("a"))
    assert group.settle(ContinuedAsNew({}), run_id="a")[0] == "ok"
    reconcile(CommandContext(group.state, Index(group.index + 1_000), Millis(group.now)))
    group.carry()
    assert (group.run("a").status, group.queue()) == ("paused", (1, 0))
    group.do(Resume(A))
    assert (group.run("a").status, group.queue()) == ("running", (1, 0))


def test_neither_a_cancel_nor_a_recovery_lifts_a_pause() -> None:
    """Once resumed, a cancelled run does not wait for its turn."""
    group = Holds()
    group.do(pause(B), Cancel(B, ""))
    reconcile(CommandContext(group.state, Index(group.index + 1_000), Millis(group.now)))
    group.carry()
    assert (group.run("b").reason, group.queue()) == ("audit", (1, 1))
    group.do(Resume(B))
    assert group.run("b").status == "running"


def test_a_retried_run_waits_for_a_new_permit() -> None:
    """Neither its old pause nor a grant for its old place counts."""
    group = Holds()
    old = group.run("b").queue[0]
    group.do(pause(B), Terminate(B, ""))
    group.retry(B)
    group.do(Grant(B, old))
    assert queued_runs.is_waiting(group.run("b"))
    group.do(Terminate(A, ""), Terminate(C, ""))
    assert group.run("b").status == "running"


def test_entries_of_release_0_3_apply_as_they_did() -> None:
    """Its pause of a waiting run changes nothing, and a resume starts the run before its turn."""
    group = Holds(grants=False)
    before = group.run("b")
    group.do(Pause(B, "audit"))
    assert group.run("b") == before
    group.do(Resume(B))
    assert group.statuses() == ["running", "running", "paused"]


def marked(group: Group) -> None:
    """Mark a group as a restore does."""
    for _ in (
        *restored_runs.mark_runs(group.state),
        *restored_runs.mark_starts(group.state, Millis(5_000)),
    ):
        pass


def test_a_restore_marks_live_runs_and_their_children(monkeypatch: pytest.MonkeyPatch) -> None:
    """Also children whose start was still in the send queue, in batches of any size."""
    monkeypatch.setattr(restored_runs, "BATCH", 2)
    group = Group()
    for run_id in ("a", "b", "c", "done", "r"):
        group.start(run_id)
    group.settle(RunEnded("completed", 1), run_id="done")
    for path in "xyz":
        group.ask(path)
    assert not any(each.restored for each in group.waiting().values())
    marked(group)
    group.ask("later")
    group.start("new")
    assert [each for each in ("a", "b", "c", "done", "new", "r") if group.run(each).restored] == [
        *"abcr"
    ]
    assert [each.restored for each in group.waiting().values()] == [True] * 4
    fired = [
        restored_runs.may_have_fired(group.state, at, buffered=False) for at in (999, 3_000, 5_001)
    ]
    assert fired == [False, True, False]


def test_only_a_resume_that_is_meant_for_the_mark_clears_it() -> None:
    """One that lifts a pause or retries broken code confirms no payment."""
    group = Group()
    group.start()
    marked(group)
    park = Park(R, group.run().epoch, "KeyError: 5")
    for hold in (pause(R), park):
        group.apply(hold)
        assert group.apply(Resume(R)) == ["ok", "running"]
        assert group.run().restored
    group.apply(replace(park, reason=restored_runs.park_reason("pay", "pay")))
    assert group.apply(Resume(R)) == ["ok", "running"]
    assert not group.run().restored
