"""Nodes that are told to stop, in a simulated cluster: whole nodes, and activities that take their time."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

import pytest

from raftoral.ids import MANAGEMENT
from raftoral.machines.cluster import management
from raftoral.replay.history import RunEnded
from tests.harness.sim.stack.service import Attempt, Service

if TYPE_CHECKING:
    from raftoral.runtime.engine import Engine

pytestmark = pytest.mark.long


def check_never_twice_at_once(attempts: list[Attempt]) -> None:
    """No step has two attempts at the same time."""
    for one in attempts:
        for other in attempts:
            if one is not other and one.step == other.step:
                assert one.ended <= other.begun or other.ended <= one.begun, (one, other)


def test_an_ordinary_restart_repeats_nothing_and_is_no_accident(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """All nodes restart in turn while forty runs work: each step has one attempt, and nobody is warned.

    A node that stops still records what it is asked, and remains a member of the cluster.
    """
    cluster = Service()
    caplog.set_level(logging.INFO, "raftoral")
    caplog.clear()
    for number in range(40):
        cluster.begin(1 + number % 3, f"r{number}", "work", 1 + number % 6)
    for number in (1, 2, 3):
        stopped = cluster.stop(number)
        cluster.begin(number, f"late-{number}", "waits", 0)
        cluster.begin(number, f"late-work-{number}", "work", 1)

        async def say(engine: Engine, run_id: str = f"late-{number}") -> None:
            await engine.services.requests.signal(run_id, "word", "", "hello")

        said = cluster.ask(number, say)
        cluster.until(lambda said=said: bool(said))  # type: ignore[misc]
        cluster.until(lambda stopped=stopped: bool(stopped))  # type: ignore[misc]
        assert number not in cluster.owners()
        cluster.start_again(number)
        assert cluster.find(f"late-{number}").status == "completed"
    ids = [*(f"r{number}" for number in range(40)), *(f"late-work-{n}" for n in (1, 2, 3))]
    cluster.until(lambda: all(cluster.find(each).status == "completed" for each in ids))
    steps = [each.step for each in cluster.attempts]
    assert sorted(steps) == sorted((each, step) for each in ids for step in ("first", "second"))
    assert {each.number for each in cluster.attempts} == {1}
    assert [r.getMessage() for r in caplog.records if r.levelno > logging.INFO] == []
    topology = cluster._any_member(MANAGEMENT).store.machine
    assert management.staying_nodes(topology) == [1, 2, 3]


def test_what_does_not_end_in_time_is_cancelled_before_another_node_begins_it() -> None:
    """The next attempt has another number, and no other step waits for the slow one."""
    cluster = Service()
    cluster.begin(1, "slow", "work", 12)
    owner = cluster.find("slow").owner
    cluster.begin(owner, "quick", "work", 2)
    cluster.lead_elsewhere(owner)
    stopped = cluster.stop(owner)
    assert 8.0 <= cluster.until(lambda: bool(stopped)) < 8.5
    cluster.start_again(owner)
    cluster.until(lambda: cluster.find("slow").status == "completed")
    check_never_twice_at_once(cluster.attempts)
    slow = [each for each in cluster.attempts if each.step == ("slow", "first")]
    assert [(each.number, each.cancelled) for each in slow] == [(1, True), (2, False)]


def test_an_activity_that_remembers_its_parts_goes_on_elsewhere_at_once() -> None:
    """It ends behind the parts that are in hand, so that the restart costs neither time nor a part."""
    cluster = Service()
    cluster.begin(1, "r", "crawls", 10)
    cluster.until(lambda: len(cluster.parts) > 4)
    owner = cluster.find("r").owner
    stopped = cluster.stop(owner)
    assert cluster.until(lambda: bool(stopped)) < 2.5
    cluster.start_again(owner)
    cluster.until(lambda: cluster.find("r").status == "completed", 40.0)
    pages = [f"{part} {page}" for page in range(10) for part in ("text", "images", "right")]
    assert sorted(cluster.parts) == sorted(pages)
    (end,) = [each for each in cluster.history("r") if isinstance(each, RunEnded)]
    assert end.value == 2


def test_a_cluster_that_stops_as_a_whole_waits_for_nobody() -> None:
    """Nodes that are told to stop together do not hand runs to each other for ever."""
    cluster = Service()
    for number in range(20):
        cluster.begin(1, f"r{number}", "waits", 0)
    cluster.begin(2, "works", "work", 2)
    stopped = [cluster.stop(number) for number in (1, 2, 3)]
    assert cluster.until(lambda: all(stopped)) < 3.0
    assert [each.step for each in cluster.attempts] == [("works", "first")]
    assert {cluster.find(f"r{number}").status for number in range(20)} == {"running"}
