"""Attempts of activities: how they get into the application and back."""

from __future__ import annotations

import asyncio
import json
import logging
import threading
import time
from functools import partial
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

import pytest

from raftoral.ids import Epoch, RunId
from raftoral.registry.app import Registry
from raftoral.replay.activity.context import ActivityContext
from raftoral.replay.activity.remembered import Memory
from raftoral.replay.doubt import Halt
from raftoral.replay.effects import Activity, Compute, activity
from raftoral.runtime.execution.activities.attempt import Outcome
from raftoral.runtime.execution.activities.attempts import Attempts
from tests.runtime.execution import computing

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftoral.runtime.execution.activities.attempt import Attempt


@activity("echo")
async def echo(number: int) -> int:
    """Return at once, on the application's loop."""
    return number


@activity("echo.thread")
def echo_in_thread(number: int) -> int:
    """Return at once, in a thread."""
    return number


async def turns() -> None:
    """Let a loop do all that is due now, and what follows from it."""
    for _ in range(10):
        await asyncio.sleep(0)


class Ended:
    """Collects what `Attempts` tell."""

    def __init__(self) -> None:
        self.batches: list[list[Outcome | None]] = []
        self.by_token: dict[Any, Outcome | None] = {}

    def told(self, ended: Sequence[tuple[Attempt, Outcome | None]]) -> None:
        """Take one batch."""
        self.batches.append([outcome for _, outcome in ended])
        self.by_token.update({attempt.token: outcome for attempt, outcome in ended})

    async def count(self, number: int) -> None:
        """Wait until so many attempts have ended."""
        async with asyncio.timeout(10):
            while len(self.by_token) < number:  # noqa: ASYNC110 - nothing tells of it
                await asyncio.sleep(0.001)


def context(number: int) -> ActivityContext:
    """Return the context of an attempt."""
    return ActivityContext(RunId("r"), 0, f"x{number}", 1, Epoch(1))


def test_what_crosses_in_one_turn_wakes_the_other_loop_once() -> None:
    """A hundred attempts begun in one turn cost few wake-ups, however many results come back."""
    application = asyncio.new_event_loop()
    thread = threading.Thread(target=application.run_forever)
    thread.start()
    wakes: list[object] = []

    async def story() -> None:
        loop = asyncio.get_running_loop()
        attempts = Attempts(Registry(), application, 2)
        ended = Ended()
        real = application.call_soon_threadsafe

        def counted(callback: Any, *args: Any, **more: Any) -> Any:
            wakes.append(callback)
            return real(callback, *args, **more)

        with patch.object(application, "call_soon_threadsafe", counted):
            gate = threading.Event()
            loop.call_soon(gate.set)
            real(gate.wait)  # The application is busy until all have been handed over.
            for number in range(100):
                attempts.start(Compute("x", echo, number), context(number), ended.told, number)
            await asyncio.sleep(
                0
            )  # Now they are handed over, and this loop is busy until all have ended.
            assert len(wakes) == 1
            asyncio.run_coroutine_threadsafe(turns(), application).result(10)
            await ended.count(100)
        assert len(ended.batches) < 5
        assert ended.by_token == {n: Outcome(True, n) for n in range(100)}
        attempts.close()

    try:
        asyncio.run(story())
    finally:
        application.call_soon_threadsafe(application.stop)
        thread.join()
        application.close()


def test_an_application_that_has_stopped_ends_attempts_without_an_outcome() -> None:
    """A closed loop runs nothing: the attempt neither succeeds nor fails, and threads go on."""
    application = asyncio.new_event_loop()
    application.close()

    async def story() -> None:
        attempts = Attempts(Registry(), application, 2)
        ended = Ended()
        for number in range(3):
            attempts.start(Compute("x", echo, number), context(number), ended.told, number)
        attempts.start(Compute("x", echo_in_thread, 7), context(7), ended.told, 7)
        await ended.count(4)
        assert ended.by_token == {0: None, 1: None, 2: None, 7: Outcome(True, 7)}
        attempts.close()

    asyncio.run(story())


def test_an_attempt_that_waits_for_a_thread_never_begins_once_it_is_given_up() -> None:
    """A run that ended, or has another owner, begins nothing more from the queue for threads."""
    gate, begun = threading.Event(), []

    @activity("hold")
    def hold(number: int) -> int:
        begun.append(number)
        gate.wait(10)
        return number

    async def story() -> None:
        attempts = Attempts(Registry(), asyncio.get_running_loop(), 1)
        ended = Ended()
        made = [
            attempts.start(Compute("x", hold, number), context(number), ended.told, number)
            for number in range(3)
        ]
        made[1].cancel()
        gate.set()
        await ended.count(2)
        assert begun == [0, 2]
        attempts.close()

    asyncio.run(story())


def test_slow_plain_activities_hold_up_no_others() -> None:
    """However many wait for a thread, another activity begins at once."""
    gate = threading.Event()

    @activity("slow")
    def slow() -> None:
        gate.wait(10)

    async def story() -> None:
        attempts = Attempts(Registry(), asyncio.get_running_loop(), 2)
        ended = Ended()
        for number in range(64):
            attempts.start(Compute("x", slow), context(number), ended.told, number)
        attempts.start(Compute("x", echo_in_thread, 7), context(64), ended.told, 64)
        await ended.count(1)
        assert ended.by_token == {64: Outcome(True, 7)}
        gate.set()
        attempts.close()

    asyncio.run(story())


def test_a_permit_goes_back_once_the_code_of_its_attempt_runs_no_more() -> None:
    """In a thread that is after its end, also if the attempt was given up; else at once."""
    gate = threading.Event()

    @activity("hold")
    def hold() -> None:
        gate.wait(10)

    @activity("wait")
    async def wait() -> None:
        await asyncio.Event().wait()

    async def story() -> None:
        attempts = Attempts(Registry(), asyncio.get_running_loop(), 1)
        gone: asyncio.Queue[str] = asyncio.Queue()
        made = [
            attempts.start(
                Compute("x", each),
                context(0),
                Ended().told,
                name,
                on_exit=partial(gone.put_nowait, name),
            )
            for name, each in {"runs": hold, "waits": hold, "async": wait, "early": wait}.items()
        ]
        made[3].cancel()
        assert await gone.get() == "early"
        for attempt in made[:3]:
            attempt.cancel()
        assert {await gone.get(), await gone.get()} == {"waits", "async"}
        assert gone.empty()
        gate.set()
        assert await gone.get() == "runs"
        attempts.close()

    asyncio.run(story())


def test_an_attempt_that_is_cancelled_is_never_told_of() -> None:
    """Before it began, while it runs, or in the turn in which it ends: `done` hears nothing."""
    begun: list[int] = []

    @activity("wait")
    async def wait(number: int) -> int:
        begun.append(number)
        await asyncio.sleep(0.01 if number else 30)
        return number

    async def story() -> None:
        attempts = Attempts(Registry(), asyncio.get_running_loop(), 2)
        ended = Ended()
        first = attempts.start(Compute("x", wait, 0), context(0), ended.told, 0)
        first.cancel()
        await asyncio.sleep(0.01)
        assert begun == []
        running = attempts.start(Compute("x", wait, 0), context(0), ended.told, 0)
        await asyncio.sleep(0.01)
        assert begun == [0]
        running.cancel()
        ending = attempts.start(Compute("x", echo_in_thread, 1), context(1), ended.told, 1)
        assert ending.thread is not None
        ending.thread.result(5)
        ending.cancel()
        attempts.start(Compute("x", wait, 2), context(2), ended.told, 2)
        await ended.count(1)
        await asyncio.sleep(0.02)
        assert ended.by_token == {2: Outcome(True, 2)}
        assert running.task is not None
        assert running.task.cancelled()
        attempts.close()

    asyncio.run(story())


def read(text: str) -> Any:
    """Read JSON, which fails in a module of Python's own."""
    return json.loads(text)


@activity("read")
async def reads(text: str) -> Any:
    """Read JSON on the application's loop."""
    return read(text)


@activity("read.thread")
def reads_in_thread(text: str) -> Any:
    """Read JSON in a thread."""
    return read(text)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("activity", "name", "place"),
    [
        (reads, "JSONDecodeError", ("tests/runtime/execution/test_attempts.py:", " in read")),
        (
            reads_in_thread,
            "JSONDecodeError",
            ("tests/runtime/execution/test_attempts.py:", " in read"),
        ),
        (computing.refuse, "ValueError", ("tests/runtime/execution/computing.py:", " in refuse")),
    ],
)
def test_a_failed_attempt_leaves_its_traceback_and_its_last_line(
    activity: Activity[..., Any], name: str, place: tuple[str, str], caplog: Any
) -> None:
    """The log has one record for each, with the steps' ids; the failure has the line of the user's code."""

    async def story() -> None:
        attempts = Attempts(Registry(), asyncio.get_running_loop(), 1)
        ended = Ended()
        effect = Compute("x", activity, "raise").retry(2)
        for number in (1, 2):
            memory = Memory(tries=number)
            tried = ActivityContext(RunId("r-1"), 0, "pay", number, Epoch(1), memory=memory)
            attempts.start(effect, tried, ended.told, number)
            await ended.count(number)
        attempts.close()
        failures.extend(outcome.value for outcome in ended.by_token.values() if outcome)

    failures: list[Any] = []
    asyncio.run(story())
    for failure in failures:
        assert (failure[0], len(failure)) == (name, 5)
        assert f"in {failure[3].rpartition(' in ')[2]}\n" in failure[4]["traceback"]
        assert failure[3].startswith(place[0])
        assert failure[3].endswith(place[1])
    records = [each for each in caplog.records if "r-1" in each.message]
    assert [each.levelno for each in records] == [logging.WARNING] * 2
    for number, record in enumerate(records, start=1):
        assert f"step pay: attempt {number} of {activity.name} failed" in record.message
        told = logging.Formatter().format(record)
        assert "Traceback (most recent call last)" in told
        assert f"{name}: " in told.splitlines()[-1] + record.message
        assert place[0].removesuffix(":") in told


def test_an_attempt_that_is_too_late_is_logged_too(caplog: Any) -> None:
    """Without a traceback, since nothing was raised; what was asked to end has not failed."""

    @activity("wait")
    async def wait() -> None:
        await asyncio.sleep(30)

    async def story() -> None:
        attempts = Attempts(Registry(), asyncio.get_running_loop(), 1)
        ended = Ended()
        attempts.start(Compute("x", wait).timeout("10ms"), context(1), ended.told, 1)
        attempts.start(Compute("x", wait), context(2), ended.told, 2).stop(Halt.ABANDON)
        await ended.count(2)
        attempts.close()

    asyncio.run(story())
    (record,) = [each for each in caplog.records if "attempt" in each.message]
    assert "Timeout: no result within 10ms" in record.message
    assert record.exc_info is None


def test_an_attempt_that_is_late_at_once_ends_in_a_later_turn() -> None:
    """On a busy machine the time can be up before `start` returns; the owner does not know it then."""
    begun = threading.Event()

    @activity("hold")
    def hold() -> None:
        begun.set()

    async def story() -> None:
        attempts = Attempts(Registry(), asyncio.get_running_loop(), 1)
        ended = Ended()
        submit = attempts.threads.pools.submit

        def submitted(*args: Any) -> Any:
            thread = submit(*args)
            begun.wait(10)
            time.sleep(0.01)  # This thread had to wait for the processor.
            return thread

        with patch.object(attempts.threads.pools, "submit", submitted):
            step = Compute("x", hold).timeout("1ms")
            attempts.start(step, context(0), ended.told, 0)
        assert not ended.by_token
        await ended.count(1)
        attempts.close()

    asyncio.run(story())
