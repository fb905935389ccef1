"""Queues: who gets a permit when, and when it ends."""

from __future__ import annotations

from collections import Counter
from random import Random
from typing import Any, cast

import pytest

from raftoral.errors import UsageError
from raftoral.ids import Index, Millis, NodeId, RunId
from raftoral.machines.commands import (
    AskPermits,
    Cancel,
    TendQueues,
    Terminate,
)
from raftoral.machines.context import CommandContext
from raftoral.machines.queues import grants, queues
from raftoral.machines.rebootstrap import reconcile
from raftoral.replay.effects import Compute, Queue
from raftoral.replay.history import RunEnded
from tests.machines.queued import Queues, Runs


def test_who_waits_gets_a_permit_once_one_is_given_back() -> None:
    """In the order of priority, then of age, wherever the nodes are."""
    group = Queues(concurrency=2)
    assert group.say("a", (1,), (2,), (3, "", 5, 20), (4, "", 5, 10)) == [1, 2]
    assert group.say("b", (1, "", 1, 30)) == []
    group.say("a", back=(1,))
    assert group.say("b") == [1]
    group.say("a", back=(2,))
    assert group.held() == [4]
    queue = queues.find(group.state, "q")
    assert queue is not None
    assert (queue.granted, queue.waiting) == (2, 1)


def test_a_turn_counts_once_and_a_session_that_ended_is_told() -> None:
    """A late copy neither takes a permit again nor gives one back."""
    group = Queues(concurrency=1)
    assert group.say("a", (1,)) == [1]
    assert group.say("a", back=(1,)) == []
    assert group.say("a", (1,), turn=1) == []
    assert group.say("a", (5,)) == [5]
    assert group.apply(TendQueues(["a"], [2])) == ["ok"]
    assert group.held() == [5], "it has taken a turn since"
    group.apply(TendQueues(["a"], [group.turns["a"]]))
    assert group.say("a", (6,)) == "ended"
    assert group.say("b", (1,)) == [1]


def test_a_process_ends_the_sessions_of_those_before_it() -> None:
    """What they held is free at once."""
    group = Queues(concurrency=1)
    group.say("a", (1,))
    group.turns["b"] += 1
    asked = AskPermits(NodeId(1), "b", 1, [], [1], ["q"], [""], [5], [0])
    assert group.apply(asked) == ["ok", [], ["a"]]
    group.say("b", ended=["a"])
    assert group.say("b") == [1]


def test_each_key_has_its_own_limit() -> None:
    """Those behind a busy key do not hold up others."""
    group = Queues(per_key=1, concurrency=3)
    asks = ((1, "ann"), (2, "ann"), (3, "ann"), (4, "bob"), (5,), (6,))
    assert group.say("a", *asks) == [1, 4, 5]
    group.say("a", back=(4,))
    assert group.held() == [1, 5, 6]
    group.say("a", back=(1,))
    assert group.held() == [2, 5, 6]
    group.set(per_key=2, concurrency=9)
    assert group.held() == [2, 3, 5, 6]


def test_no_more_begin_in_any_time_than_the_rate_says() -> None:
    """However the permits are given back; the leader has time looked at."""
    group = Queues(rate=2, per=1_000)
    assert group.say("a", (1,), (2,), (3,), (4,), (5,)) == [1, 2]
    group.now += 600
    group.say("a", back=(1, 2))
    assert not grants.may_grant(group.state, group.now)
    group.now += 400
    assert grants.may_grant(group.state, group.now)
    group.apply(TendQueues([], []))
    assert group.held() == [3, 4]
    group.set(rate=3)
    assert group.held() == [3, 4, 5]


def test_a_queue_that_nobody_has_declared_begins_nothing() -> None:
    """A mistyped name is seen in the list, and nothing runs without its limit."""
    group = Queues()
    asked = AskPermits(NodeId(1), "a", 1, [], [1], ["emials"], [""], [5], [0])
    assert group.apply(asked) == ["ok", [], []]
    assert [each.name for each in queues.queues(group.state)] == ["emials", "q"]
    group.set("emials", concurrency=1)
    group.turns["a"] += 1
    assert group.held() == [1]


def test_what_was_set_while_it_runs_holds_until_the_code_says_something_new() -> None:
    """A node that starts with the same code changes nothing."""
    group = Queues(concurrency=1, declared=True)
    group.set(concurrency=7)
    assert group.set(concurrency=1, declared=True) == ["ok", "known"]
    assert queues.find(group.state, "q").limits.concurrency == 7  # type: ignore[union-attr]
    group.set(concurrency=2, declared=True)
    assert queues.find(group.state, "q").limits.concurrency == 2  # type: ignore[union-attr]


@pytest.mark.long
def test_whatever_nodes_say_the_limits_hold_and_nothing_is_left() -> None:
    """Compared with a plain list of who holds what, over many random stories."""
    for seed in range(6):
        chance = Random(seed)
        group = Queues(concurrency=4, per_key=2)
        open_: dict[tuple[str, int], str] = {}
        for number in range(1, 60):
            session = chance.choice("ab")
            mine = [each for each in open_ if each[0] == session]
            back = chance.sample(mine, min(len(mine), chance.randrange(4)))
            key = chance.choice(("", "x", "y"))
            group.say(session, (number, key, chance.randint(1, 9)), back=[n for _, n in back])  # type: ignore[arg-type]
            for each in back:
                del open_[each]
            open_[session, number] = key
            held = [(name, each) for name in "ab" for each in group.say(name)]
            keys = Counter(open_[each] for each in held)
            free = [key for each, key in open_.items() if each not in held]
            assert max(keys["x"], keys["y"]) <= 2
            assert len(held) <= 4
            if len(held) < 4:
                assert all(key and keys[key] == 2 for key in free), "nobody waits without need"
        group.apply(TendQueues(["a", "b"], [group.turns["a"], group.turns["b"]]))
        left = [key for key, _ in group.state.scan(b"q/")]
        assert left == [b"q/q/q"]


# ------------------------------------------------------------------ runs that wait before they begin


def test_runs_begin_in_their_turn_and_keep_their_permit_to_their_end() -> None:
    """Also one that ends while it waits, is cancelled then, or is retried."""
    group = Runs(concurrency=1)
    for run_id in ("a", "b", "c"):
        group.begin(run_id)
    assert group.statuses() == ["running", "paused", "paused"]
    assert group.run("b").reason == "it waits in queue q"
    group.apply(Terminate(RunId("b"), "enough"))
    group.apply(Cancel(RunId("c"), "enough"))
    group.carry()
    assert group.statuses() == ["running", "terminated", "running"]
    group.settle(RunEnded("failed", ["Broken", "why", {}]), run_id="a")
    group.settle(RunEnded("cancelled", ["Cancelled", "enough", {}]), run_id="c")
    group.carry()
    assert [key for key, _ in group.state.scan(b"q/")] == [b"q/q/q"]
    group.begin("d")
    group.retry(RunId("a"))
    group.carry()
    assert group.run("a").status == "paused"
    group.settle(RunEnded("completed", 1), run_id="d")
    group.carry()
    assert group.run("a").status == "running"
    assert group.kinds("a")[-2:] == ["Paused", "Resumed"]
    group.begin("e")
    reconcile(CommandContext(group.state, Index(group.index), Millis(group.now)))
    group.carry()
    assert [group.run(each).status for each in ("a", "e")] == ["running", "paused"]
    group.apply(Terminate(RunId("a"), "enough"))
    group.carry()
    assert group.run("e").status == "running"


def test_what_no_group_could_take_is_refused_where_it_is_written() -> None:
    """Else a node would say it again and again, and everything behind it would wait."""
    step = Compute("x", "mails.send")
    wrong: list[Any] = [
        lambda: Queue("a/b"),
        lambda: Queue("q", concurrency=cast("int", 1.0)),
        lambda: Queue("q", rate=0),
        lambda: Queue("q", per_key=0),
        lambda: Queue("q", rate=1, per="0s"),
        lambda: step.queue("a/b"),
        lambda: step.queue("q", priority=10),
        lambda: step.queue("q", priority=True),
        lambda: step.queue("q", key=cast("str", 1.5)),
    ]
    for make in wrong:
        with pytest.raises(UsageError):
            make()
