"""What only a deployment can repair records nothing, waits, and resumes when the code arrives."""

from __future__ import annotations

import asyncio
import inspect
from functools import wraps
from typing import Any

import pytest

from raftoral import Compute, Flow, Parallel, Race, Registry, Saga, Sleep, durable
from raftoral.ids import RunId
from raftoral.machines.commands import Cancel
from raftoral.owner.attempt_events import is_failed_attempt
from raftoral.registry.calls import why_arguments_mismatch
from raftoral.replay.effects import Activity
from raftoral.replay.history import ActivityEnded, AttemptFailed, encode
from raftoral.runtime.execution.driver import live_runs
from tests import virtual
from tests.runtime.executors import cluster, end, events, run


def doing(name: str, calls: list[str], seconds: float = 0) -> Activity[Any, Any]:
    async def work() -> str:
        calls.append(name)
        await asyncio.sleep(seconds)
        return name

    return Activity(name, work)


def having(calls: list[str], *names: str) -> Registry:
    activities = [doing(name, calls, 5 if name == "slow" else 0) for name in names]
    return Registry(workflows=[steps, together, booking, polling], activities=activities)


@durable
def steps(names: list[str]) -> Flow[list[str]]:
    done = []
    for number, name in enumerate(names):
        done.append((yield from Compute(f"s{number}", name).at_most_once().deadline("1h")))
        yield from Sleep("1s", f"pause{number}")
    return done


@durable
def together() -> Flow[Any]:
    return (yield from Parallel("all", Compute("a", "slow"), Compute("b", "b"), Sleep("1m")))


def book() -> Flow[None]:
    yield from Compute("book", "book").compensate("unbook")
    yield from Compute("ship", "ship").retry(3)


@durable
def booking() -> Flow[None]:
    yield from Saga(book())


async def parked(made) -> str:
    await made.until(lambda: made.find("r").status == "parked")
    return made.find("r").reason


@pytest.mark.in_ci(1)
@pytest.mark.long
@pytest.mark.parametrize("seed", range(3))
def test_each_step_finds_the_one_member_that_has_its_activity(seed):
    async def story():
        calls, names = [], ["a", "b", "c", "a", "c", "b", "a"]
        registries = [having(calls, name) for name in "abc"]
        async with cluster(*registries, seed=seed, loss=0.1, cached_runs_max=1) as made:
            ids = [f"r{number}" for number in range(4)]
            for each in ids:
                made.start(each, steps, names=names)
            await made.until(lambda: not any(made.find(each).live for each in ids), 120)
            assert [end(made, each).value for each in ids] == [names] * 4
            assert len(calls) == 4 * len(names)
            ended = [
                one for each in ids for one in events(made, each) if type(one) is ActivityEnded
            ]
            assert {one.attempts for one in ended} == {1}

    virtual.run(story())


@pytest.mark.long
@run
async def test_an_attempt_beside_the_missing_activity_ends_before_the_run_parks():
    calls = []
    async with cluster(having(calls, "slow"), having(calls, "slow")) as made:
        made.start("r", together)
        assert "activity b (step `all[1]/b`) is not registered" in await parked(made)
        assert calls == ["slow"]
        made.members[1].registry.activities["b"] = doing("b", calls)
        made.members[1].restart(made)
        made.publish(made.members[1])
        await made.until(lambda: not made.find("r").live, 120)
        assert (end(made, "r").status, calls) == ("completed", ["slow", "b"])


@pytest.mark.long
@run
async def test_a_changed_signature_undoes_nothing_until_the_run_is_cancelled():
    calls = []
    registries = [having(calls, "book", "unbook") for _ in range(2)]
    for each in registries:
        each.activities["ship"] = Activity("ship", lambda carrier: carrier)
    async with cluster(*registries) as made:
        made.start("r", booking)
        assert "missing a required argument: 'carrier'" in await parked(made)
        assert (calls, len(events(made, "r"))) == (["book"], 2)
        made.do(Cancel(RunId("r"), "no"))
        await made.ended("r")
        assert (end(made, "r").status, calls) == ("cancelled", ["book", "unbook"])


@pytest.mark.long
@run
async def test_a_type_error_of_the_body_holds_its_step():
    registry = having([])
    registry.activities["a"] = Activity("a", lambda: len(1))
    async with cluster(registry) as made:
        made.start("r", steps, names=["a"])
        await made.until(lambda: isinstance(events(made, "r")[-1], AttemptFailed))
        failed = events(made, "r")[-1]
        assert (bool(failed.held), failed.error[0]) == (True, "TypeError")


def test_a_decorator_may_add_arguments_whatever_signature_it_advertises():
    def query(session, order):
        return session, order

    @wraps(query)
    def with_session(order):
        return query("session", order)

    with_session.__signature__ = inspect.signature(query)
    assert (
        why_arguments_mismatch(with_session, 1, ())
        == why_arguments_mismatch(with_session, 0, ["order"])
        == ""
    )
    assert "too many positional" in why_arguments_mismatch(with_session, 2, ())
    assert "unexpected keyword" in why_arguments_mismatch(with_session, 1, ["session"])


@durable
def retrying() -> Flow[Any]:
    branches = [Compute(name, name).retry(20, first="2s", longest="2s") for name in "ab"]
    return (yield from Parallel("all", *branches))


@pytest.mark.sampled
@pytest.mark.parametrize("failures", [1, 13])
@pytest.mark.parametrize("seed", range(2))
def test_steps_that_fail_on_different_members_are_retried_there(seed, failures):
    calls = []

    def member(name):
        async def work() -> str:
            calls.append(name)
            if calls.count(name) <= failures:
                raise ValueError("busy")
            return name

        return Registry(workflows=[retrying], activities=[Activity(name, work)])

    async def story():
        async with cluster(*map(member, "abc"), seed=seed) as made:
            made.start("r", retrying)
            await made.until(lambda: not made.find("r").live, 120)
            assert end(made, "r").value == ["a", "b"]
            assert len(calls) == 2 * (failures + 1)

    virtual.run(story())


def test_a_released_claim_is_no_failed_attempt():
    """Otherwise members that cannot import an activity would pass its run around for ever."""
    failures = [AttemptFailed("a", 1, [name, "", {}], 0) for name in ("NotStarted", "ValueError")]
    assert [is_failed_attempt(encode(each)) for each in failures] == [False, True]


@durable
def polling(polls: int) -> Flow[str]:
    def poll() -> Flow[None]:
        for _ in range(polls):
            yield from Compute(None, "slow").best_effort()

    def offer() -> Flow[None]:
        yield from Sleep("7s")
        yield from Compute("b", "b").best_effort()

    return (yield from Race("first", poll=poll(), offer=offer())).name


@pytest.mark.long
@pytest.mark.parametrize(
    ("others", "polls", "winner"), [("bc", 40, "offer"), ("cc", 5, "poll"), ("", 5, "poll")]
)
def test_a_busy_branch_lets_other_members_try_a_step_and_does_not_park_for_it(
    others, polls, winner
):
    async def story():
        calls = []
        async with cluster(*[having(calls, name) for name in ("slow", *others)]) as made:
            made.start("r", polling, polls=polls)
            executor = made.members[0].executor
            await made.until(lambda: live_runs.waits_for(executor, "r", "first/offer/b"), 60)
            assert "b" not in calls
            await made.until(lambda: not made.find("r").live, 300)
            assert end(made, "r").value == winner

    virtual.run(story())
