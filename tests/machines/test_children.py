"""Children and parents within one group; `test_between` has two groups and a bad network."""

from __future__ import annotations

from typing import Any

import pytest

from raftoral.codec import pack
from raftoral.ids import Index, RunId, Version
from raftoral.machines import commands, send_queue
from raftoral.machines.children import children
from raftoral.machines.children.children import Parent, parent_of
from raftoral.machines.records import runs
from raftoral.machines.send_queue import Begin, Say
from raftoral.replay.history import (
    ChildAbandoned,
    ChildEnded,
    ChildRequested,
    ContinuedAsNew,
    RunEnded,
)
from tests.machines.group import FAILED, Group, R, command_of

KID = RunId("r/0/kid")
DONE = RunEnded("completed", "fine")


def deliver(group: Group, number: int, *, low: int | None = None, done: bool = True) -> Any:
    """Deliver a message to the same group, and acknowledge it."""
    command = command_of(group.waiting()[number])
    first = send_queue.oldest_number(group.state) if low is None else low
    result = group.apply(commands.Delivered(1, number, first, command))
    if done:
        group.apply(commands.MessagesDone([number]))
    return result


def parent_and_child(**options: Any) -> Group:
    """Return a group with a run and its started child."""
    group = Group()
    group.start()
    assert group.ask(**options)[0] == "ok"
    deliver(group, 1)
    return group


# ------------------------------------------------------------------ asking
def test_a_child_is_asked_for_by_one_message() -> None:
    """The request puts one start into the send queue, which names the parent."""
    group = Group()
    group.start()
    assert group.ask() == ["ok", 2]
    assert group.told() == ["SendQueueGrew", "Settled"]
    (begin,) = group.waiting().values()
    assert isinstance(begin, Begin)
    assert (begin.run_id, begin.name, begin.version) == (KID, "w", 0)
    assert begin.input == pack({"n": 1})
    assert parent_of(begin.parent) == Parent("r", 0, "kid", True, Index(group.index))
    assert group.ask()[:2] == ["refused", "usage"], "once for each step"
    wrong = ChildRequested("other", "r/7/other", "w", 0, {}, "cancel", False)
    assert group.settle(wrong)[:2] == ["refused", "usage"]
    assert len(group.waiting()) == 1


def test_only_a_child_has_a_slash_in_its_id() -> None:
    """A user's id has none, and a child's is that of its parent's step."""
    group = Group()
    parent = Parent("r", 0, "kid", True, Index(1)).encode()

    def begin(run_id: str, parent: bytes) -> Any:
        command = commands.StartRun(
            RunId(run_id), "w", Version(1), "m", pack({}), Index(0), parent=parent
        )
        return group.apply(command)[:2]

    assert begin("r/0/kid", b"") == ["refused", "usage"]
    assert begin("r/0/other", parent) == ["refused", "usage"]
    assert begin("r/0/kid", b"no parent") == ["refused", "usage"]
    assert begin("kid", parent) == ["refused", "usage"]
    long = Parent("r", 0, "x" * 1_000, True, Index(1))
    assert begin(long.child(shortens=False), long.encode()) == ["refused", "usage"]
    assert begin("r/0/kid", parent) == ["ok", "started"]


def test_a_child_knows_its_parent() -> None:
    """The first event of a child names the run that requested it."""
    group = parent_and_child()
    started: Any = group.history(KID)[0]
    assert (started.parent, started.generation) == ("r", 0)


def test_what_is_under_a_child_is_not_under_its_parent() -> None:
    """A child's id starts with its parent's; deleting one leaves the other intact."""
    group = parent_and_child(detached=True, close="abandon")
    group.settle(RunEnded("completed", 1))
    assert len(group.forget()) == 1
    assert runs.find(group.state, R) is None
    assert group.kinds(KID) == ["RunStarted"]


# ------------------------------------------------------------------ the end of a child
def test_the_end_of_a_child_is_taken_once() -> None:
    """However often it is reported, the parent's history has it once."""
    group = parent_and_child()
    group.settle(DONE, run_id=KID)
    assert deliver(group, 2, done=False) == ["ok", "told"]
    assert group.history()[-1] == ChildEnded("kid", True, "fine", version=1)
    assert deliver(group, 2, done=False) == ["ok", "dropped"]
    assert group.kinds() == ["RunStarted", "ChildRequested", "ChildEnded"]


def test_a_failed_child_tells_its_failure() -> None:
    """Any end of a child other than completion fails the call."""
    group = parent_and_child()
    group.settle(RunEnded("failed", FAILED), run_id=KID)
    deliver(group, 2)
    assert group.history()[-1] == ChildEnded("kid", False, FAILED, version=1)


def test_a_child_is_kept_until_its_end_is_told() -> None:
    """Retention keeps a child while its end is in the send queue, and deletes it afterwards."""
    group = parent_and_child()
    group.apply(commands.Passed(1, send_queue.oldest_number(group.state)))
    group.settle(DONE, run_id=KID)
    assert len(group.forget()) == 0
    deliver(group, 2)
    assert len(group.forget()) == 1
    assert runs.find(group.state, KID) is None


def test_the_start_needs_no_answer_once_the_end_is_there() -> None:
    """A child's end proves that it was started: its start leaves the send queue with it."""
    group = Group()
    group.start()
    group.ask()
    deliver(group, 1, done=False)
    group.settle(DONE, run_id=KID)
    assert sorted(group.waiting()) == [1, 2]
    deliver(group, 2, done=False)
    assert sorted(group.waiting()) == [2]


def test_a_start_repeated_after_the_end_tells_it_again() -> None:
    """If the end was reported before the parent knew of the child, a repeated start reports it again."""
    group = parent_and_child()
    group.settle(DONE, run_id=KID)
    parent = group.run(KID).parent
    group.apply(commands.MessagesDone([2]))
    assert group.waiting() == {}
    again = commands.StartRun(KID, "w", Version(1), "m", pack({"n": 1}), Index(0), parent=parent)
    assert group.apply(again)[:2] == ["ok", "joined"]
    assert deliver(group, 3) == ["ok", "told"]


def test_a_child_start_joins_though_its_version_has_changed() -> None:
    """The same request is the same child, even if a newer version has changed its input."""
    group = parent_and_child()
    parent = group.run(KID).parent
    newer = commands.StartRun(KID, "w", Version(2), "m2", pack({"n": 2}), Index(9), parent=parent)
    assert group.apply(newer) == ["ok", "joined", 1]
    other = Parent("r", 0, "kid", True, Index(77)).encode()
    newer = commands.StartRun(KID, "w", Version(2), "m2", pack({"n": 2}), Index(9), parent=other)
    assert group.apply(newer)[:2] == ["refused", "run_conflict"]


def test_the_end_of_another_ask_is_dropped() -> None:
    """A run that reuses the id of a deleted one gets no report of that run's child."""
    group = parent_and_child()
    group.settle(DONE, run_id=KID)
    (late,) = group.waiting().values()
    group.settle(RunEnded("completed", 1))
    group.forget()
    group.start()
    group.ask()
    assert isinstance(late, Say)
    assert group.apply(commands.Delivered(1, 2, 1, late.command)) == ["ok", "dropped"]
    assert group.kinds() == ["RunStarted", "ChildRequested"]


def test_only_the_latest_end_is_told() -> None:
    """A second parent that requests a run before the first has its result replaces the first."""
    group = Group()
    for asked in (5, 77):
        parent = Parent("s", 0, "", True, Index(asked)).encode()
        ask = commands.StartRun(
            RunId("s@1"), "w", Version(1), "m", pack({}), Index(9), parent=parent
        )
        assert group.apply(ask)[0] == "ok"
        if asked == 5:
            group.settle(DONE, run_id="s@1")
    assert group.said() == [commands.ScheduledEnded("s", RunId("s@1"))]


def test_a_start_that_is_refused_for_good_fails_the_call() -> None:
    """The leader reports such a refusal to the parent as the end of the child."""
    group = Group()
    group.start()
    group.ask()
    begin = group.waiting()[1]
    assert isinstance(begin, Begin)
    told = children.start_rejected(begin, ["UnknownDefinition", "no workflow is called w", {}])
    assert told is not None
    assert group.apply(told) == ["ok", "told"]
    end: Any = group.history()[-1]
    assert (end.ok, end.value[0]) == (False, "UnknownDefinition")
    assert group.waiting() == {}
    detached = Begin(KID, Parent("r", 0, "kid", False, Index(1)).encode(), "w", 0, b"\xc0")
    assert children.start_rejected(detached, FAILED) is None


# ------------------------------------------------------------------ leaving children
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("close", "said"),
    [
        ("cancel", [commands.Cancel(KID, send_queue.CLOSED)]),
        ("terminate", [commands.Terminate(KID, send_queue.CLOSED)]),
        ("abandon", []),
    ],
)
@pytest.mark.parametrize(
    "end", [RunEnded("completed", 1), ContinuedAsNew({"x": 1}), ChildAbandoned("kid")]
)
@pytest.mark.parametrize("detached", [True, False])
def test_a_child_is_closed_by_its_policy(close: str, said: Any, end: Any, detached: bool) -> None:
    """At the end of its parent, or of its generation, or of its branch."""
    group = parent_and_child(close=close, detached=detached)
    group.settle(end)
    assert group.said() == said
    group.settle(DONE, run_id=KID)
    for number in list(group.waiting()):
        deliver(group, number)
    assert "ChildEnded" not in group.kinds(), "nobody waits for it any more"


def test_a_child_is_closed_only_once_it_is_known_to_have_begun() -> None:
    """A start that is overtaken by its close would live on, so the close waits for the start's response."""
    group = Group()
    group.start()
    group.ask()
    group.settle(RunEnded("completed", 1))
    assert group.said() == []
    deliver(group, 1)
    assert group.said() == [commands.Cancel(KID, send_queue.CLOSED)]
    assert deliver(group, 2) == ["ok", "cancelling"]


def test_leaving_twice_is_leaving() -> None:
    """Leaving a child that has ended, or was already left, sends no message."""
    group = parent_and_child()
    assert group.settle(ChildAbandoned("kid"))[0] == "ok"
    assert group.settle(ChildAbandoned("kid"))[0] == "ok"
    assert group.settle(ChildAbandoned("never"))[0] == "ok"
    assert len(group.said()) == 1


# ------------------------------------------------------------------ late copies
def test_a_late_copy_of_a_start_begins_nothing() -> None:
    """After the child was deleted, a late copy of its start is dropped."""
    group = Group()
    group.start()
    group.ask()
    copy = commands.Delivered(1, 1, 1, command_of(group.waiting()[1]))
    assert group.apply(copy)[:2] == ["ok", "started"]
    group.settle(DONE, run_id=KID)
    deliver(group, 2)
    assert group.waiting() == {}
    assert len(group.forget()) == 0, "a copy may still come"
    assert group.apply(commands.Passed(1, 3)) == ["ok"]
    assert len(group.forget()) == 1
    assert group.apply(copy) == ["ok", "passed"]
    assert runs.find(group.state, KID) is None
    assert group.apply(commands.Passed(1, 2)) == ["ok"], "it never moves back"
    assert group.apply(copy) == ["ok", "passed"]


def test_a_late_copy_begins_nothing_in_place_of_a_retried_run() -> None:
    """A run that replaced one that a message started is also kept for that message's deduplication."""
    group = Group()
    first = commands.StartRun(RunId("x"), "w", Version(1), "m", pack({}), Index(0))
    copy = commands.Delivered(1, 1, 1, first.encode())
    group.apply(copy)
    group.settle(RunEnded("failed", FAILED), run_id="x")
    again = commands.StartRun(
        RunId("x"), "w", Version(1), "m", pack({}), Index(0), policy=commands.RETRY_FAILED
    )
    assert group.apply(again)[:2] == ["ok", "started"]
    group.settle(DONE, run_id="x")
    assert len(group.forget()) == 0
    group.apply(commands.Passed(1, 2))
    assert len(group.forget()) == 1
    assert group.apply(copy) == ["ok", "passed"]


def test_what_is_let_go_in_parts_is_let_go_in_the_end(monkeypatch: pytest.MonkeyPatch) -> None:
    """However many runs were started by messages, cleanup continues without further messages."""
    monkeypatch.setattr(send_queue, "RELEASED_AT_ONCE", 2)
    group = Group()
    group.start()
    for number in range(1, 8):
        group.ask(f"kid{number}", detached=True, close="abandon")
        group.apply(commands.Delivered(1, number, 1, command_of(group.waiting()[number])))
        group.settle(DONE, run_id=f"r/0/kid{number}")
    group.apply(commands.Passed(1, 99))
    removed = [len(group.forget()) for _ in range(4)]
    assert removed == [4, 2, 1, 0]


def test_a_result_that_no_call_can_be_answered_with_fails_the_call() -> None:
    """A result that fits its own history but not the parent's is still reported, as a failure."""
    group = parent_and_child()
    group.settle(RunEnded("completed", "x" * 262_200), run_id=KID)
    assert deliver(group, 2) == ["ok", "told"]
    end: Any = group.history()[-1]
    assert (end.ok, end.value[0]) == (False, "LimitExceeded")


def test_messages_are_numbered_on_and_done_once() -> None:
    """Numbers are never reused; a handled message is removed once."""
    group = Group()
    group.start()
    for path in ("a", "b", "c"):
        group.ask(path)
    assert send_queue.oldest_number(group.state) == 1
    assert group.apply(commands.MessagesDone([1, 2, 2, 9])) == ["ok", 2]
    assert send_queue.oldest_number(group.state) == 3
    assert group.apply(commands.MessagesDone([3])) == ["ok", 1]
    assert send_queue.oldest_number(group.state) == 4
    group.ask("d")
    assert sorted(group.waiting()) == [4]


def test_a_message_below_the_first_that_waits_is_no_message() -> None:
    """A sender cannot claim that the message that it is sending was already handled."""
    inner = commands.Cancel(R, "").encode()
    group = Group()
    group.start()
    assert group.apply(commands.Delivered(1, 3, 4, inner))[:2] == ["refused", "usage"]
    assert group.apply(commands.Delivered(1, 3, 3, inner)) == ["ok", "cancelling"]
    nested = commands.Delivered(1, 4, 4, commands.Delivered(1, 5, 5, inner).encode())
    assert group.apply(nested)[:2] == ["refused", "usage"]
    many = commands.Delivered(1, 6, 6, commands.Many([inner]).encode())
    assert group.apply(many)[:2] == ["refused", "usage"]
    assert group.apply(commands.Many([commands.Delivered(1, 7, 7, inner).encode()])) == [
        "ok",
        [["ok", "asked"]],
    ]


def test_a_full_send_queue_holds_up_asking_and_not_ending(monkeypatch: pytest.MonkeyPatch) -> None:
    """While other groups do not respond, runs wait before new children, but may still end."""
    monkeypatch.setattr(send_queue, "SEND_QUEUE_MAX", 2)
    group = parent_and_child()
    group.ask("a")
    group.ask("b")
    assert group.ask("c")[:2] == ["refused", "unavailable"]
    assert group.settle(DONE, run_id=KID)[0] == "ok"
    assert len(group.waiting()) == 3
    deliver(group, 2)
    deliver(group, 3)
    assert group.ask("c")[0] == "ok"
