"""What has ended is kept for its time, then removed in parts; ids stay taken for longer."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest

from raftoral.codec import pack
from raftoral.ids import Index, Millis, RunId, Version
from raftoral.machines import commands, keyspace
from raftoral.machines.children import children
from raftoral.machines.children.children import Parent
from raftoral.machines.commands import ID_RETENTION_MS, JOIN, REJECT, RETENTION_MS, RETRY_FAILED
from raftoral.machines.records import runs
from raftoral.machines.runs import retention
from raftoral.machines.send_queue import Begin
from raftoral.replay.history import ActivityEnded, AttemptFailed, ContinuedAsNew, RunEnded
from tests.machines.checks import generations
from tests.machines.group import FAILED, Group, R

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftoral.kv import Reader

MINUTE, HOUR, DAY = 60_000, 3_600_000, 86_400_000
DONE = RunEnded("completed", None)
FAILING = RunEnded("failed", FAILED)


def looked_after() -> Group:
    """Return a group whose leader looks for what is to be removed."""
    group = Group()
    group.apply(commands.Forget(1))
    return group


def start(group: Group, run_id: str = "r", policy: str = JOIN, **other: Any) -> Any:
    """Start a run; return the first two words of the answer."""
    name, given = other.pop("name", "w"), pack({"x": other.pop("given", 1)})
    command = commands.StartRun(
        RunId(run_id), name, Version(1), "m", given, Index(0), policy, **other
    )
    return group.apply(command)[:2]


def pass_time(group: Group, span: int) -> None:
    """Let time pass, with a look at what is to be removed as often as there has to be."""
    for _ in range(span // retention.AGEING_MAX):
        group.now += retention.AGEING_MAX
        group.apply(commands.Forget(1_000))


@pytest.fixture
def long_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let an hour count between two looks, so that a month takes few of them."""
    monkeypatch.setattr(retention, "AGEING_MAX", HOUR)


def is_there(group: Group, run_id: str = "r") -> bool:
    """Tell whether a run has a record."""
    return runs.find(group.state, RunId(run_id)) is not None


# ------------------------------------------------------------------ time
@pytest.mark.long
@pytest.mark.usefixtures("long_steps")
def test_a_run_is_kept_for_seven_days_after_its_end_and_its_id_for_thirty() -> None:
    """Time counts from the end, and a run that goes on is never removed."""
    group = looked_after()
    start(group)
    start(group, "goes on")
    pass_time(group, DAY)
    group.settle(DONE)
    pass_time(group, RETENTION_MS - HOUR)
    assert is_there(group)
    pass_time(group, HOUR)
    assert not is_there(group)
    pass_time(group, ID_RETENTION_MS - RETENTION_MS - HOUR)
    assert start(group) == ["refused", "result_expired"]
    pass_time(group, HOUR)
    assert start(group) == ["ok", "started"]
    assert is_there(group, "goes on")


def test_a_run_with_a_step_in_doubt_is_kept_until_its_verdict() -> None:
    """Nobody else knows that the payment may have been made."""
    group = looked_after()
    start(group, retention=Millis(MINUTE))
    lost = ["TimeoutError", "", {"outcome": "unknown"}]
    group.settle(AttemptFailed("pay", 1, lost, Millis(0), held="pay"))
    group.settle(FAILING)
    pass_time(group, HOUR)
    assert is_there(group)
    verdict = commands.ResolveStep(R, "pay", "fail", 0, b"", "ann", "", "request", [], b"")
    assert group.apply(verdict) == ["ok", "closed"]
    pass_time(group, 2 * MINUTE)
    assert not is_there(group)


def test_a_clock_that_jumps_removes_nothing() -> None:
    """Eight days ahead for some seconds, a group gets a minute older; so it does while it is down."""
    group = looked_after()
    start(group)
    group.settle(DONE)
    group.now += 8 * DAY
    for _ in range(5):
        group.now += 1_000
        assert group.apply(commands.Forget(100)) == ["ok", 0]
    group.now -= 8 * DAY
    pass_time(group, HOUR)
    assert is_there(group)


def test_each_run_is_kept_as_it_said_when_it_started() -> None:
    """Two runs that end together go at other times; an id is never free before its history goes."""
    group = looked_after()
    start(group, "short", retention=Millis(MINUTE), id_retention=Millis(3 * MINUTE))
    start(group, "long", retention=Millis(5 * MINUTE), id_retention=Millis(1))
    for run_id in ("short", "long"):
        group.settle(DONE, run_id=run_id)
    seen = []
    for _ in range(6):
        pass_time(group, MINUTE)
        ids = ("short", "long")
        seen.append([start(group, each, REJECT)[1] for each in ids if not is_there(group, each)])
        if seen[-1][:1] == ["started"]:
            group.settle(DONE, run_id="short")
    assert seen[:3] == [["run_conflict"], ["run_conflict"], ["started"]]
    assert "started" in seen[4][-1:]


# ------------------------------------------------------------------ removing
def test_a_run_is_removed_whole() -> None:
    """Nothing is left of it but the record of its id, and the event says which it was."""
    group = looked_after()
    for run_id in ("a", "b"):
        group.start(run_id)
        group.signal("go", "s1", run_id=run_id)
        group.settle(ContinuedAsNew({"x": 2}), run_id=run_id)
        group.settle(ActivityEnded("x", b"", True, 1, 1), run_id=run_id)
    group.settle(DONE, run_id="a")
    assert group.forget() == ["a"]
    assert not list(group.state.scan(b"r/a/"))
    assert len(runs.history(group.state, RunId("b"))) == 2, "a live run is never removed"
    assert generations(group.state, RunId("b")) == [1], "but what it did before is"
    assert group.signal("go", "s1", run_id="a")[:2] == ["refused", "unknown_run"]


def test_only_what_is_removed_is_read(monkeypatch: pytest.MonkeyPatch) -> None:
    """What is kept, however many runs, is not looked at each time."""
    group = looked_after()
    for number in range(20):
        start(group, f"r{number}", retention=Millis((1 + number // 10) * MINUTE))
        group.settle(DONE, run_id=f"r{number}")
    seen: list[str] = []
    real = runs.expiring_histories

    def counted(reader: Reader) -> Iterator[tuple[Millis, int, RunId]]:
        for each in real(reader):
            seen.append(each[2])
            yield each

    monkeypatch.setattr(runs, "expiring_histories", counted)
    for left in (10, 0):
        seen.clear()
        group.now += MINUTE
        forget = commands.Forget(1_000).encode()
        group.machine.apply(Index(9_999), Millis(group.now), forget, group.state)
        assert len(seen) == 10 + (left > 0)
        assert sum(is_there(group, f"r{number}") for number in range(20)) == left


@pytest.mark.sampled
@pytest.mark.parametrize("limit", [1, 2, 7, 30])
def test_removing_in_parts_ends_as_removing_at_once(limit: int) -> None:
    """No entry removes many more keys than it may, and the last one leaves what one alone would."""

    def group() -> Group:
        made = looked_after()
        for run_id in ("a", "b", "c"):
            start(made, run_id, retention=Millis(1), id_retention=Millis(9 * DAY))
            events = [ActivityEnded(f"x{number}", b"", True, 1, 1) for number in range(20)]
            made.settle(*events, ContinuedAsNew({"x": 2}), run_id=run_id)
            made.settle(*events, DONE, run_id=run_id)
        made.now += MINUTE
        return made

    whole, parts = group(), group()
    assert whole.apply(commands.Forget(1_000))[1] < 1_000
    steps = 0
    while True:
        before = len(parts.state.items())
        removed = parts.apply(commands.Forget(limit))[1]
        assert before - len(parts.state.items()) <= limit + 8, "its record and its lists"
        steps += 1
        if removed < limit:
            break
    assert steps > 100 // limit
    assert parts.state.items() == whole.state.items()


def test_an_id_is_not_used_again_while_its_old_run_is_being_removed() -> None:
    """What is left of the old run would be that of the new one; a moment later it is fine."""
    group = looked_after()
    start(group, retention=Millis(1), id_retention=Millis(1))
    group.settle(*(ActivityEnded(f"x{number}", b"", True, 1, 1) for number in range(9)), DONE)
    group.now += MINUTE
    group.apply(commands.Forget(5))
    assert not is_there(group)
    assert start(group) == ["refused", "unavailable"]
    group.apply(commands.Forget(50))
    assert start(group) == ["ok", "started"]
    assert group.kinds() == ["RunStarted"]


# ------------------------------------------------------------------ ids of removed runs
def removed(end: RunEnded) -> Group:
    """Return a group with a run that ended and was removed, whose id is still taken."""
    group = looked_after()
    start(group, retention=Millis(1), request="first")
    group.settle(ContinuedAsNew({"x": 1}))
    group.settle(end)
    group.now += MINUTE
    group.apply(commands.Forget(100))
    assert not is_there(group)
    return group


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("policy", "other", "completed", "failed"),
    [
        (JOIN, {}, "result_expired", "result_expired"),
        (JOIN, {"given": 2}, "run_conflict", "run_conflict"),
        (JOIN, {"name": "v"}, "run_conflict", "run_conflict"),
        (REJECT, {}, "run_conflict", "run_conflict"),
        (REJECT, {"request": "other"}, "run_conflict", "run_conflict"),
        (REJECT, {"request": "first"}, "result_expired", "result_expired"),
        (RETRY_FAILED, {}, "result_expired", "started"),
        (RETRY_FAILED, {"given": 2}, "run_conflict", "started"),
        (RETRY_FAILED, {"request": "first"}, "result_expired", "result_expired"),
    ],
)
def test_a_start_under_the_id_of_a_removed_run(
    policy: str, other: dict[str, Any], completed: str, failed: str
) -> None:
    """It is answered as if the run were there, but that there is nothing left to join."""
    assert start(removed(DONE), policy=policy, **other)[1] == completed
    group = removed(FAILING)
    assert start(group, policy=policy, **other)[1] == failed
    if failed == "started":
        assert group.run().generation == 2, "no step gets a key that was used before"
        assert start(group, policy=JOIN, **other)[1] == "joined"


def test_nothing_else_finds_a_removed_run_or_takes_its_id() -> None:
    """Signals and retries say that it is gone, and a fork needs another id."""
    group = removed(FAILING)
    assert group.signal("go", "s1")[:2] == ["refused", "result_expired"]
    assert group.retry(R)[:2] == ["refused", "result_expired"]
    group.start("source")
    events = runs.history(group.state, RunId("source"))
    fork = (R, RunId("source"), 1, 0, "w", Version(1), "m", Index(0), events)
    assert group.apply(commands.Adopt(*fork))[:2] == ["refused", "result_expired"]  # type: ignore[arg-type]


def test_a_child_begins_anew_for_another_run_with_its_parents_id() -> None:
    """A parent whose id was free again has children of its own, and not the results of old ones."""
    group = looked_after()

    def ask(asked: int) -> Any:
        parent = Parent("r", 0, "kid", True, Index(asked))
        return start(group, "r/0/kid", parent=parent.encode())

    assert ask(5) == ["ok", "started"]
    group.settle(DONE, run_id="r/0/kid")
    assert ask(5) == ["ok", "joined"], "the same ask"
    assert ask(4) == ["ok", "joined"], "a late copy of an older one"
    assert ask(9) == ["ok", "started"]
    assert group.run("r/0/kid").generation == 1


@pytest.mark.usefixtures("long_steps")
def test_a_time_of_a_schedule_runs_once_also_after_its_run_was_removed() -> None:
    """A schedule that asks again gets the answer that a user gets, and goes on."""
    group = looked_after()
    for asked, answer in ((5, ["ok", "started"]), (9, ["refused", "result_expired"])):
        parent = Parent("s", 0, "", True, Index(asked)).encode()
        assert start(group, "s@1", parent=parent, retention=Millis(1)) == answer
        if asked == 5:
            group.settle(DONE, run_id="s@1")
            group.apply(commands.MessagesDone([1]))
            group.now += MINUTE
            group.apply(commands.Forget(100))
    begin = Begin(RunId("s@1"), parent, "w", 0, pack({}))
    assert children.start_rejected(begin, FAILED) == commands.ScheduledEnded("s", RunId("s@1"))


@pytest.mark.long
def test_the_ids_of_children_are_free_with_their_history() -> None:
    """Only messages begin them, and late copies of those are dropped by their number."""
    group = looked_after()
    parent = Parent("r", 0, "kid", False, Index(5)).encode()
    start(group, "r/0/kid", parent=parent)
    group.settle(DONE, run_id="r/0/kid")
    pass_time(group, RETENTION_MS)
    assert not list(group.state.scan(keyspace.REMOVED_IDS))
    assert start(group, "r/0/kid", parent=parent) == ["ok", "started"]


# ------------------------------------------------------------------ earlier generations
@pytest.mark.long
@pytest.mark.usefixtures("long_steps")
def test_an_earlier_generation_is_kept_for_its_time_after_its_end() -> None:
    """Each of a run that goes on for long is removed when it has been over for seven days."""
    group = looked_after()
    start(group)
    for _ in range(3):
        group.settle(ContinuedAsNew({"x": 1}))
        pass_time(group, 3 * DAY)
    assert generations(group.state, R) == [1, 2, 3]
    pass_time(group, 8 * DAY)
    assert generations(group.state, R) == [3]
    assert group.kinds() == ["RunStarted"]


def test_a_history_is_there_whole_or_not_at_all() -> None:
    """One that is removed in parts cannot be read meanwhile."""
    group = looked_after()
    start(group, retention=Millis(1))
    group.settle(*(ActivityEnded(f"x{number}", b"", True, 1, 1) for number in range(9)))
    group.settle(ContinuedAsNew({"x": 1}))
    assert len(runs.history(group.state, R, generation=0)) == 11
    group.now += MINUTE
    group.apply(commands.Forget(5))
    assert list(group.state.scan(keyspace.history_prefix(R, 0)))
    assert runs.history(group.state, R, generation=0) == []
    assert group.kinds() == ["RunStarted"]


def test_a_run_is_kept_no_shorter_than_the_one_it_replaced() -> None:
    """So the history of the failed one goes first, and none is left behind without its run."""
    group = looked_after()
    start(group, retention=Millis(5 * MINUTE))
    group.settle(FAILING)
    assert start(group, policy=RETRY_FAILED, retention=Millis(1)) == ["ok", "started"]
    group.settle(DONE)
    pass_time(group, 4 * MINUTE)
    assert generations(group.state, R) == [0, 1]
    pass_time(group, MINUTE)
    assert not list(group.state.scan(b"r/"))
    assert not list(group.state.scan(keyspace.REMOVABLE))
