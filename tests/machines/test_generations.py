"""Restart, retry and fork: what a run keeps when it begins anew, and that the code can follow."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any

import pytest

from raftoral import (
    CallWorkflow,
    Checkpoint,
    Compute,
    Flow,
    ReceiveSignal,
    StartWorkflow,
    WorkflowFailed,
    durable,
)
from raftoral.codec import pack
from raftoral.ids import Epoch, Index, Millis, Position, RunId, Version
from raftoral.machines import commands, send_queue
from raftoral.machines.records import runs
from raftoral.machines.retry import reuse, truncation
from raftoral.machines.runs import update_mail
from raftoral.registry.python import start_python
from raftoral.replay import history
from raftoral.replay.calls.packing import call_bytes
from raftoral.replay.history import (
    ActivityEnded,
    AttemptClaimed,
    AttemptFailed,
    CancelRequested,
    CellSet,
    ChildEnded,
    ChildRequested,
    ContinuedAsNew,
    RunEnded,
    RunStarted,
    SignalReceived,
    TimerFired,
    TimerStarted,
    UpdateAnswered,
)
from raftoral.replay.interpreter import Replay
from tests.machines.group import FAILED, Group, R, command_of

OK = ActivityEnded("a", b"call", True, 1, 1)
BROKEN = ActivityEnded("b", b"call", False, FAILED, 3)
FAILING = RunEnded("failed", FAILED)


def retry(group: Group, generation: int | None = None) -> Any:
    """Retry the run."""
    now = group.run().generation if generation is None else generation
    return group.retry(R, now)


def failed(*events: history.Event) -> Group:
    """Return a group with a run that settled these events."""
    group = Group()
    group.start()
    for event in events:
        assert group.settle(event)[0] == "ok"
    return group


# ------------------------------------------------------------------ restart
def test_a_restart_is_a_new_generation() -> None:
    """Another history of the same run: it begins with the new input and a new epoch (7.1)."""
    group = failed(CellSet("a", 1), TimerStarted("t", Millis(5_000)))
    before = group.run()
    group.now = 2_000
    assert group.settle(CellSet("a", 2), ContinuedAsNew({"x": 7})) == ["ok", 1]
    assert group.told() == ["Settled", "Regenerated"]
    run = group.run()
    assert (run.generation, run.length, run.epoch) == (1, 1, Epoch(group.index))
    assert (run.owner, run.started_at, run.status) == (before.owner, 1_000, runs.RUNNING)
    assert group.history() == [RunStarted("w", 1, "m", {"x": 7}, Millis(2_000), "", 1)]
    group.now = 6_000
    assert group.settle(TimerFired("t"))[:2] == ["refused", "stale"], "its timer is gone"
    assert group.start()[:2] == ["ok", "joined"], "whoever started it may ask again"


def test_a_restart_under_a_pause_stays_paused() -> None:
    """The pause holds, and the new history says so."""
    group = failed()
    group.apply(commands.Pause(R, "wait"))
    group.settle(ContinuedAsNew({"x": 7}))
    assert group.kinds() == ["RunStarted", "Paused"]
    assert group.run().status == runs.PAUSED


def test_a_long_history_may_still_restart(monkeypatch: pytest.MonkeyPatch) -> None:
    """What makes a history too long is no longer there after a restart."""
    group = failed(OK)
    monkeypatch.setattr(history, "HISTORY_EVENTS_MAX", 2)
    assert group.settle(ContinuedAsNew({"x": 7})) == ["ok", 1]
    assert group.run().status == runs.RUNNING


def test_nothing_follows_a_restart() -> None:
    """It ends a generation, so it is the last event of a settlement."""
    group = failed()
    assert group.settle(ContinuedAsNew({}), OK)[:2] == ["refused", "usage"]


def test_a_cancel_of_the_generation_before_is_over() -> None:
    """Whoever restarts after a cancel has dealt with it; the next generation can be cancelled."""
    group = failed()
    group.apply(commands.Cancel(R, "x"))
    group.settle(ContinuedAsNew({"x": 7}))
    assert group.apply(commands.Cancel(R, "x")) == ["ok", "cancelling"]


def test_the_histories_of_earlier_generations_can_be_read() -> None:
    """What a run did before it began anew, was retried or replaced stays as it was settled."""
    group = failed(CellSet("a", 1), ContinuedAsNew({"x": 7}), OK, BROKEN, FAILING)
    retry(group)
    group.signal("go", "s1")
    group.settle(BROKEN, FAILING)
    again = commands.StartRun(R, "w", Version(1), "m", pack({}), Index(0), "retry_failed")
    assert group.apply(again)[:2] == ["ok", "started"]

    def kinds(generation: int) -> list[str]:
        events = runs.history(group.state, R, generation=generation)
        return [type(history.decode(data)).__name__ for data in events]

    assert kinds(0) == ["RunStarted", "CellSet", "ContinuedAsNew"]
    assert kinds(1) == ["RunStarted", "ActivityEnded", "ActivityEnded", "RunEnded"]
    assert kinds(2) == ["RunStarted", "ActivityEnded", "ActivityEnded", "RunEnded"]
    assert kinds(3) == ["RunStarted"] == group.kinds()
    of_run = [key for key, _ in group.state.scan(b"r/r/") if not key.startswith(b"r/r/h/")]
    assert of_run == [b"r/r/s"], "the rest of the failed run is gone"


# ------------------------------------------------------------------ retry
def test_a_retry_goes_on_from_the_step_that_failed() -> None:
    """What was settled before stays; the failed step and its attempts are done again."""
    group = failed(
        OK,
        AttemptClaimed("b", 1),
        AttemptFailed("b", 1, FAILED, Millis(1)),
        TimerStarted("b", Millis(9)),
        BROKEN,
        FAILING,
    )
    assert group.run().status == runs.FAILED
    group.now = 3_000
    assert retry(group) == ["ok", "retried", 1]
    assert group.told() == ["Regenerated"]
    started, done = group.history()
    assert isinstance(started, RunStarted)
    assert (started.generation, done) == (0, OK)  # Its keys stay as they were.
    run = group.run()
    assert (run.status, run.ended_at, run.generation) == (runs.RUNNING, 0, 1)
    assert run.epoch == Epoch(group.index)
    assert (
        group.settle(ActivityEnded("b", b"call", True, 2, 1), RunEnded("completed", 2))[0] == "ok"
    )


def test_a_retry_is_fenced_by_the_generation() -> None:
    """Repeated, it does not retry what failed since; from the future it is refused."""
    group = failed(BROKEN, FAILING)
    assert retry(group, 1)[:2] == ["refused", "run_conflict"]
    assert retry(group, 0) == ["ok", "retried", 1]
    assert retry(group, 0) == ["ok", "retried", 1]
    group.settle(BROKEN, FAILING)
    assert retry(group, 0) == ["ok", "retried", 1]
    assert group.run().status == runs.FAILED
    assert retry(group, 1) == ["ok", "retried", 2]


def test_only_what_ended_and_did_not_complete_is_retried() -> None:
    """A run that goes on, or completed, is refused."""
    group = failed()
    assert retry(group)[:2] == ["refused", "run_conflict"]
    group.settle(RunEnded("completed", 1))
    assert retry(group)[:2] == ["refused", "run_conflict"]
    assert group.retry(RunId("x"))[:2] == ["refused", "unknown_run"]


def test_a_failure_of_the_code_itself_drops_a_failed_step_that_no_work_follows() -> None:
    """What was done stays, and the step has another go although its error is not the run's."""
    group = failed(OK, BROKEN, RunEnded("failed", ["Other", "", {}]))
    retry(group)
    assert group.history()[1:] == [OK]


@pytest.mark.parametrize(
    ("events", "reason"),
    [
        ([OK, BROKEN, ActivityEnded("undo/a", b"call", True, None, 1)], "step `a`"),
        ([BROKEN, SignalReceived("go#0", "s1", 1)], "step `go#0`"),
        ([ChildRequested("kid", "r/0/kid", "w", 0, {}, "cancel", False), BROKEN], "child `kid`"),
    ],
    ids=["compensated", "received", "closed"],
)
def test_a_retry_never_goes_back_past_work(events: list[history.Event], reason: str) -> None:
    """It is refused, and the run stays as it has ended."""
    group = failed()
    group.signal("go", "s1")
    assert group.settle(*events, FAILING)[0] == "ok"
    outcome, code, message = retry(group)
    assert (outcome, code) == ("refused", "usage")
    assert reason in message
    assert (group.run().status, group.run().generation) == (runs.FAILED, 0)


def test_a_cancelled_run_goes_on_as_if_nobody_had_asked() -> None:
    """The asking and what followed it are dropped; so is the end of a terminated run."""
    group = failed(OK)
    group.apply(commands.Cancel(R, "x"))
    group.settle(CellSet("a", 1), RunEnded("cancelled", ["Cancelled", "", {}]))
    retry(group)
    assert group.kinds() == ["RunStarted", "ActivityEnded"]
    assert not group.run().cancel_asked
    group.apply(commands.Terminate(R, "x"))
    retry(group)
    assert group.kinds() == ["RunStarted", "ActivityEnded"]


def test_compensations_that_failed_are_tried_again_first() -> None:
    """The history stays as it is, so that the code comes to its end, and the group says what is to be done."""
    undone = ActivityEnded("undo/a", b"call", False, FAILED, 1)
    group = failed(OK, BROKEN, undone, RunEnded("failed", ["CompensationFailed", "", {}]))
    assert retry(group)[0] == "ok"
    assert group.kinds()[1:] == ["ActivityEnded"] * 3 + ["CompensationsRetried"]


def test_timers_and_callbacks_are_there_again() -> None:
    """What waited when the run ended waits again, by what the kept events say."""
    group = failed(
        TimerStarted("t", Millis(5_000)), TimerStarted("over", Millis(1)), TimerFired("over")
    )
    token = group.open()
    group.settle(BROKEN, FAILING)
    complete = commands.CompleteCallback(token, True, pack(1))
    assert group.apply(complete)[:2] == ["refused", "callback_done"]
    retry(group)
    assert group.apply(complete) == ["ok", "completed"]
    group.now = 5_000
    assert group.settle(TimerFired("over"))[:2] == ["refused", "stale"]
    assert group.settle(TimerFired("t"))[0] == "ok"


def test_a_completed_callback_stays_completed() -> None:
    """Whoever completed it may say so again, after a retry too."""
    group = failed()
    complete = commands.CompleteCallback(group.open(), True, pack(1))
    assert group.apply(complete) == ["ok", "completed"]
    group.settle(BROKEN, FAILING)
    retry(group)
    assert group.apply(complete) == ["ok", "seen"]
    assert group.kinds() == ["RunStarted", "CallbackOpened", "CallbackEnded"]


def carry(group: Group, number: int) -> Any:
    """Deliver a message of the send queue."""
    data = command_of(group.waiting()[number])
    return group.apply(commands.Delivered(1, number, min(group.waiting()), data))


def test_what_a_child_told_after_the_failure_is_kept() -> None:
    """An end that was acknowledged is not lost, though it came behind the failed step."""
    group = failed()
    group.ask("kid")
    asked = Index(group.index)
    group.settle(BROKEN)
    group.apply(commands.ChildEnded(R, 0, "kid", asked, True, pack("x")))
    group.settle(FAILING)
    retry(group)
    assert group.kinds() == ["RunStarted", "ChildRequested", "ChildEnded"]
    assert group.run().status == runs.RUNNING


def test_a_failed_child_is_called_again() -> None:
    """If the run failed by its child, the child is asked for anew."""
    group = failed()
    group.ask("kid")
    group.apply(commands.ChildEnded(R, 0, "kid", Index(group.index), False, pack(FAILED)))
    group.settle(FAILING)
    retry(group)
    (asked,) = [event for event in group.history() if isinstance(event, ChildRequested)]
    assert asked.id == "r/0/kid"
    assert group.kinds() == ["RunStarted", "ChildRequested"]


def test_a_retried_child_is_told_again() -> None:
    """The end that nobody has heard is dropped with the retry; the next one is told."""
    group = Group()
    group.start()
    group.ask()
    kid = RunId("r/0/kid")
    group.apply(commands.Delivered(1, 1, 1, command_of(group.waiting()[1])))
    group.settle(BROKEN, FAILING, run_id=kid)
    assert sorted(group.waiting()) == [1, 2]
    assert group.retry(kid)[0] == "ok"
    assert sorted(group.waiting()) == [1]
    group.settle(RunEnded("completed", "at last"), run_id=kid)
    group.apply(commands.Delivered(1, 3, 1, command_of(group.waiting()[3])))
    assert group.history()[-1] == ChildEnded("kid", True, "at last", version=1)


def test_a_retry_counts_against_the_bound_of_live_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    """A full group takes no retried run either."""
    group = failed(FAILING)
    monkeypatch.setattr("raftoral.machines.starts.starting.LIVE_RUNS_MAX", 0)
    assert retry(group)[:2] == ["refused", "unavailable"]


# ------------------------------------------------------------------ a retry in an old log may go back past work
def old_retry(group: Group) -> Any:
    """Apply a retry from before format 3, which has no plan."""
    return group.apply(commands.RetryRun(R, group.run().generation))


def test_a_retry_from_before_format_3_does_not_take_what_was_compensated_for_done() -> None:
    """A step that was taken back is done again, with another key; what else is done is remembered."""
    other = ActivityEnded("c", b"call", True, 3, 1)
    undone = ActivityEnded("undo/a", b"call", True, None, 1)
    group = failed(OK, other, BROKEN, undone, FAILING)
    assert old_retry(group)[0] == "ok"
    assert group.kinds() == ["RunStarted"]
    run = group.run()
    keys = {
        path: reuse.key_generation(group.state, run, path, b"call")
        for path in ("a", "undo/a", "b", "c")
    }
    assert keys == {"a": 1, "undo/a": 1, "b": 0, "c": 0}
    assert reuse.key_generation(group.state, run, "b", b"another") == 1
    known = {path: reuse.answer_of(group.state, run, path, b"call") for path in "abc"}
    assert known == {"a": b"", "b": b"", "c": history.encode(other)}
    assert reuse.answer_of(group.state, run, "c", b"another") == b""


def test_a_retry_from_before_format_3_puts_what_it_drops_back_into_the_mailbox() -> None:
    """Signals and updates taken after the failed step are there again, in their order (7.2)."""
    group = failed()
    for number in range(3):
        group.signal("go", f"s{number}", number)
    group.apply(commands.Update(R, "add", "u1", pack(1)))
    group.settle(SignalReceived("go#0", "s0", 0), BROKEN, SignalReceived("go#1", "s1", 1))
    group.settle(UpdateAnswered("add#0", "u1", 1, True, "yes"), FAILING)
    old_retry(group)
    assert group.kinds() == ["RunStarted", "SignalReceived"]
    assert update_mail.answer_of(group.state, R, "u1") is None
    taken = [
        SignalReceived("go#1", "s1", 1),
        SignalReceived("go#2", "s2", 2),
        UpdateAnswered("a", "u1", 1, True, "no"),
    ]
    assert group.settle(*taken)[0] == "ok"
    assert group.signal("go", "s3")[0] == "ok"


def test_a_retry_from_before_format_3_asks_again_for_an_open_child_and_not_for_an_ended_one() -> (
    None
):
    """The child that was waited for has been closed; it is to go on, under its id."""
    group = failed()
    group.ask("done")
    group.ask("open")
    asked = group.run().length
    told = commands.ChildEnded(R, 0, "done", Index(group.index - 1), True, pack("x"))
    assert group.apply(told) == ["ok", "told"]
    group.settle(BROKEN, FAILING)
    assert asked == 3
    old_retry(group)
    children = [event for event in group.history() if isinstance(event, ChildRequested)]
    assert [child.id for child in children] == ["r/0/done", "r/0/open"]
    begins = [each for each in group.waiting().values() if isinstance(each, send_queue.Begin)]
    assert [(begin.run_id, begin.then, begin.policy) for begin in begins] == [
        ("r/0/open", "cancel", "join"),
        ("r/0/open", "", "resume"),
    ]
    first, again = group.waiting()
    assert carry(group, first)[:2] == ["ok", "started"]
    group.apply(commands.MessagesDone([first]))
    assert not group.said(), "its parent waits for it again, so it is not stopped"
    assert carry(group, again)[:2] == ["ok", "joined"]


def test_a_retry_from_before_format_3_lets_a_child_go_on_with_its_parent() -> None:
    """Retried with its parent, a child keeps what it has done; one that is still ending is waited for."""
    group = failed()
    group.ask("kid")
    kid = RunId("r/0/kid")
    carry(group, 1)
    group.apply(commands.MessagesDone([1]))
    group.settle(OK, run_id=kid)
    group.settle(BROKEN, FAILING)
    carry(group, 2)
    assert group.run(kid).cancel_asked
    old_retry(group)
    assert carry(group, 3)[:2] == ["refused", "unavailable"]
    group.settle(RunEnded("cancelled", ["Cancelled", "", {}]), run_id=kid)
    for _ in range(2):  # A copy of the message changes nothing more.
        assert carry(group, 3)[:2] == ["ok", "joined"]
        assert (group.run(kid).status, group.run(kid).generation) == (runs.RUNNING, 1)
    assert group.kinds(kid) == ["RunStarted", "ActivityEnded"]


def test_a_retry_from_before_format_3_replaces_a_child_that_is_asked_for_something_else() -> None:
    """What the parent did again came out otherwise, so the old child is not what it wants."""
    group = failed()
    group.ask("kid")
    kid = RunId("r/0/kid")
    carry(group, 1)
    group.apply(commands.MessagesDone([1]))
    group.settle(RunEnded("completed", 1), run_id=kid)
    group.apply(commands.Terminate(R, "x"))
    old_retry(group)
    number = max(group.waiting())
    begin = group.waiting()[number]
    assert isinstance(begin, send_queue.Begin)
    other = commands.decode(command_of(replace(begin, input=pack({"n": 2}))))
    assert group.apply(other)[:2] == ["ok", "started"]
    assert group.run(kid).generation == 1


# ------------------------------------------------------------------ fork
def adopt(group: Group, position: int, run_id: str = "f", **other: Any) -> Any:
    """Fork the run."""
    run = group.run()
    events = other.get("events", runs.history(group.state, R)[:position])
    return group.apply(
        commands.Adopt(
            RunId(run_id),
            R,
            Position(position),
            run.generation,
            other.get("name", "w"),
            Version(2),
            "m2",
            Index(3),
            events,
            ["a"],
        )
    )


def test_a_fork_begins_with_the_events_of_another_run() -> None:
    """The new run has the prefix, another version if wanted, and the next generation."""
    group = failed(CellSet("a", 1), TimerStarted("t", Millis(5_000)), OK, BROKEN, FAILING)
    group.now = 2_000
    assert adopt(group, 4) == ["ok", "started", 2]
    assert group.told() == ["Regenerated"]
    run = group.run("f")
    assert (run.generation, run.version, run.forked_from, run.status) == (1, 2, "r@4", runs.RUNNING)
    assert group.history("f")[0] == RunStarted("w", 2, "m2", {"x": 1}, Millis(2_000), "", 1)
    assert group.kinds("f") == ["RunStarted", "CellSet", "TimerStarted", "ActivityEnded"]
    assert adopt(group, 4) == ["ok", "joined", 2]
    assert adopt(group, 3)[:2] == ["refused", "run_conflict"]
    assert adopt(group, 4, "r")[:2] == ["refused", "run_conflict"]
    group.now = 5_000
    assert group.settle(TimerFired("t"), RunEnded("completed", 1), run_id="f")[0] == "ok"


def test_a_fork_says_what_is_open() -> None:
    """A child or callback that belongs to the source cannot be waited for by a second run."""
    group = failed()
    group.ask("kid")
    group.open("cb")
    result = adopt(group, 2)
    assert result[:2] == ["refused", "usage"]
    assert "child `kid`" in result[2]
    group.apply(commands.ChildEnded(R, 0, "kid", Index(group.index - 2), True, pack(1)))
    result = adopt(group, group.run().length)
    assert "callback `cb`" in result[2]
    assert adopt(group, 1)[0] == "ok"


@pytest.mark.parametrize(
    "events",
    [
        [],
        [OK],
        [
            RunStarted("w", 1, "m", {}, Millis(1), "", 0),
            RunStarted("w", 1, "m", {}, Millis(1), "", 0),
        ],
        [RunStarted("w", 1, "m", {}, Millis(1), "", 0), RunEnded("completed", 1)],
        [RunStarted("other", 1, "m", {}, Millis(1), "", 0)],
        [
            RunStarted("w", 1, "m", {}, Millis(1), "", 0),
            CellSet("a", "x" * 200_000),
            CellSet("b", "x" * 200_000),
        ],
    ],
    ids=["none", "headless", "two", "ended", "other", "large"],
)
def test_what_is_no_beginning_of_a_history_is_refused(events: Any) -> None:
    """A fork is the beginning of one generation, of that workflow, in one entry."""
    group = failed()
    data = [history.encode(event) for event in events]
    assert adopt(group, len(data), events=data)[0] == "refused"
    assert adopt(group, 9, events=data)[0] == "refused"
    assert runs.find(group.state, RunId("f")) is None


# ------------------------------------------------------------------ the code can follow
def shout(name: str) -> str:
    """Return the name, louder."""
    return name.upper()


@durable
def family(n: int) -> Flow[str]:
    """Start a child and call another, use the id of the first, then fail or not."""
    cell = yield from Checkpoint("id", "")
    loose = yield from StartWorkflow("loose", "w", n)
    yield from cell.set(loose)
    called = yield from CallWorkflow("called", "w", n)
    yield from Compute("use", shout, loose)
    word = yield from ReceiveSignal("word", str)
    if word == "fail":
        raise WorkflowFailed("Told", "to fail")
    return f"{loose} {called}"


def replayed(events: list[bytes], run_id: str) -> Replay:
    """Return a replay that has followed a history."""
    replay = Replay(RunId(run_id), partial(start_python, family), known=events)
    replay.feed_all(events)
    return replay


def family_group() -> Group:
    """Return a group whose run has settled what the code yields up to the signal."""
    group = Group()
    group.apply(commands.StartRun(R, "family", Version(1), "m", pack({"n": 1}), Index(0)))
    replay = replayed(runs.history(group.state, R), "r")
    group.apply(
        commands.Settle(
            R, group.run().epoch, group.run().length, group.run().chain, replay.uncommitted
        )
    )
    group.apply(commands.ChildEnded(R, 0, "called", Index(group.index), True, pack("yes")))
    call = call_bytes(Compute("use", shout, "r/0/loose"))
    group.settle(ActivityEnded("use", call, True, "R/0/LOOSE", 1))
    group.signal("word", "s1", "fail")
    group.settle(SignalReceived("word#0", "s1", "fail"))
    return group


def test_the_code_follows_a_retried_history() -> None:
    """The code meets the same ids of children and the same generation of its own as before."""
    group = family_group()
    replay = replayed(runs.history(group.state, R), "r")
    group.apply(
        commands.Settle(
            R, group.run().epoch, group.run().length, group.run().chain, replay.uncommitted
        )
    )
    assert group.run().status == runs.FAILED
    assert retry(group)[0] == "ok"
    again = replayed(runs.history(group.state, R), "r")
    assert again.started is not None
    assert again.started.generation == 0
    assert [history.decode(data) for data in again.uncommitted] == [
        RunEnded("failed", ["Told", "to fail", {}], edition=2)
    ]


def test_the_code_follows_a_forked_history() -> None:
    """In a fork children are those of the source, as the code was told there."""
    group = family_group()
    events = runs.history(group.state, R)
    result = adopt(group, len(events) - 1, name="family")
    assert result[:2] == ["ok", "started"]
    again = replayed(runs.history(group.state, RunId("f")), "f")
    assert again.uncommitted == []
    assert again.cells["id"].value == "r/0/loose"
    assert [type(wait).__name__ for wait in again.waits.values()] == ["SignalWait"]


def test_open_steps_are_those_that_somebody_waits_for() -> None:
    """A detached child, one that was left and one that ended are not waited for."""
    asked = [
        ChildRequested(path, f"r/0/{path}", "w", 0, {}, "cancel", path == "loose")
        for path in ("loose", "left", "ended", "open")
    ]
    events = [
        *asked,
        history.ChildAbandoned("left"),
        ChildEnded("ended", True, 1),
        CancelRequested(""),
    ]
    assert list(truncation.open_steps(events)) == ["open"]
