"""Activities in processes of their own: what crosses, and what ends with an attempt."""

from __future__ import annotations

import asyncio
import os
import select
import socket
import subprocess
import sys
from decimal import Decimal
from typing import TYPE_CHECKING, Any

import pytest

from raftoral.errors import UsageError
from raftoral.replay.effects import (
    Activity,
    Compute,
    Flow,
    Parallel,
    Race,
    ReceiveSignal,
    activity,
    durable,
)
from raftoral.replay.effects.repetition import Repetition
from raftoral.replay.errors.failures import HAS_READ_KEY, MISSING_REPETITION
from raftoral.replay.history import ActivityEnded, RunEnded
from raftoral.runtime.execution.activities.process_main import encode_frame
from tests.runtime.execution.computing import (
    Hidden,
    Order,
    fall,
    part,
    refuse,
    spin,
    total,
    watch,
    where,
)
from tests.runtime.executors import cluster, end, events, held_failures, registry
from tests.waiting import is_alive

if TYPE_CHECKING:
    from pathlib import Path


def held_alone(flow: Any, steps: int = 1) -> list[Any]:
    """Run a workflow on one member; return the errors of its held steps, by path."""

    async def story() -> list[Any]:
        async with cluster(registry(flow)) as made:
            made.start("r", flow)
            return await held_failures(made, steps)

    return asyncio.run(story())


def run_alone(flow: Any, **given: object) -> RunEnded:
    """Run a workflow on one member; return its end."""

    async def story() -> RunEnded:
        async with cluster(registry(flow)) as made:
            made.start("r", flow, **given)
            await made.ended("r")
            return end(made, "r")

    return asyncio.run(story())


@pytest.mark.long
def test_arguments_and_results_cross_by_their_declared_types() -> None:
    """A dataclass, exact numbers, more arguments and named ones arrive as the function says."""

    @durable
    def w() -> Flow[list[object]]:
        order = Order("o-1", Decimal("1.50"))
        more = yield from Compute("total", total, order, 2, 3, factor=0.5)
        return [more.id, more.price, type(more).__name__]

    ended = run_alone(w)
    assert ended == RunEnded("completed", ["o-1", Decimal("3.750"), "Order"])


@pytest.mark.long
def test_a_process_is_another_one_is_kept_and_knows_its_attempt() -> None:
    """Steps one after the other share a process, which is not the node's."""

    @durable
    def w() -> Flow[list[list[object]]]:
        first = yield from Compute("one", where, 1)
        second = yield from Compute("two", where, 2)
        return [first, second]

    value: Any = run_alone(w).value
    (pid, *first), (again, *second) = value
    assert pid == again != os.getpid()
    assert first == ["r/0/one", 1, None]
    assert second == ["r/0/two", 1, None]
    assert not is_alive(pid), "it ends with its node"


@pytest.mark.long
def test_a_computation_ends_with_its_attempt(tmp_path: Path) -> None:
    """A timeout ends the process, whatever it computes; the next attempt has another one."""
    mark = tmp_path / "pids"

    @durable
    def w() -> Flow[None]:
        yield from (
            Compute("spin", spin, str(mark)).timeout("700ms").retry(2, first="1ms", only="Timeout")
        )

    assert held_alone(w)[0][0] == "Timeout"
    pids = [int(line) for line in mark.read_text().split()]
    assert len(set(pids)) == 2
    assert not any(map(is_alive, pids))


@pytest.mark.long
def test_a_process_is_told_that_nobody_waits_and_beats_across() -> None:
    """Its heartbeats reach the node; when its branch is cancelled it may return what it has."""

    @durable
    def w() -> Flow[object]:
        step = Compute("watch", watch).heartbeat("1m").best_effort()
        return (yield from Race("first", step, ReceiveSignal("stop", str))).name

    async def story() -> None:
        async with cluster(registry(w)) as made:
            made.start("r", w)
            attempts = made.members[0].executor.attempts_in_flight
            await made.until(lambda: any(each.context.pulse.details for each in attempts()), 60)
            made.signal("r", "stop", "1", "now")
            await made.ended("r")
            (done,) = [event for event in events(made, "r") if isinstance(event, ActivityEnded)]
            assert (done.ok, done.value) == (True, "told")

    asyncio.run(story())


@pytest.mark.long
def test_a_process_that_dies_fails_its_attempt_alone() -> None:
    """``ProcessDied`` names the signal; a retry finds another process and the last heartbeat."""

    @durable
    def w() -> Flow[None]:
        yield from Compute("fall", fall)

    @durable
    def again() -> Flow[None]:
        yield from Compute("fall", fall).retry(2, first="1ms", only="ProcessDied")

    assert held_alone(w)[0][:3] == [
        "ProcessDied",
        "the process of the activity ended by signal 9",
        {
            "last_heartbeat": {"page": 7},
            "outcome": "unknown",
            HAS_READ_KEY: False,
            MISSING_REPETITION: Repetition.ALWAYS,
        },
    ]
    assert run_alone(again) == RunEnded("completed", None)


@pytest.mark.long
def test_whatever_ends_a_call_in_a_process_is_a_failure_of_that_name() -> None:
    """An exception, an exit, a result that cannot be stored."""

    @durable
    def w() -> Flow[None]:
        yield from Parallel(
            "all", *(Compute(kind, refuse, kind) for kind in ("raise", "leave", "set"))
        )

    assert [each[0] for each in held_alone(w, 3)] == ["ValueError", "SystemExit", "BadResult"]


@pytest.mark.long
@pytest.mark.parametrize("once", [False, True])
def test_a_function_that_no_worker_can_import_parks_its_run(
    once: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nothing of it has run, so also a step that may be attempted once only still has that attempt."""
    gone = Activity("gone", Hidden.moved, process=True)

    @durable
    def w(once: bool) -> Flow[int]:
        step = Compute("gone", gone)
        return (yield from (step.at_most_once() if once else step))

    async def story() -> None:
        async with cluster(registry(w)) as made:
            made.start("r", w, once=once)
            await made.until(lambda: made.find("r").status == "parked")
            assert "activity gone (step `gone`) cannot be imported" in made.find("r").reason
            assert once or len(events(made, "r")) == 1
            monkeypatch.setattr(Hidden.moved, "__qualname__", "Hidden.moved")
            made.members[0].restart(made)
            made.publish(made.members[0])
            await made.ended("r")
            assert end(made, "r") == RunEnded("completed", 1)

    asyncio.run(story())


def test_what_no_other_process_can_import_is_refused_at_once() -> None:
    """A function inside a function and a coroutine function say what to do instead."""
    with pytest.raises(UsageError, match="top level of a module"):

        @activity("local", process=True)
        def local() -> None:
            """Stand where nobody can import it."""

    with pytest.raises(UsageError, match="remove process=True"):

        @activity("async", process=True)
        async def waits() -> None:
            """Wait."""


@pytest.mark.long
def test_a_process_remembers_parts() -> None:
    """A fork of it is refused before it does a part."""

    @durable
    def w() -> Flow[object]:
        return (yield from Compute("part", part).retry(2, first="1ms"))

    assert run_alone(w).value == [1, 2, 0]


@pytest.mark.long
def test_a_process_ends_with_a_node_that_was_killed_before_it_read_all() -> None:
    """The connection is reset then, and does not just end."""
    mine, theirs = socket.socketpair()
    command = [
        sys.executable,
        "-m",
        "raftoral.runtime.execution.activities.process_main",
        str(theirs.fileno()),
    ]
    with theirs:
        process = subprocess.Popen(command, pass_fds=[theirs.fileno()])
    with mine:
        mine.sendall(encode_frame("path", sys.path))
        assert select.select([mine], [], [], 30)[0], "it says that it is ready"
    assert process.wait(30) == 0
