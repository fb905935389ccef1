"""Delayed starts and time limits, on one node in virtual time."""

import asyncio
import shlex
from contextlib import suppress
from datetime import UTC, datetime, timedelta

import pytest

from raftoral import (
    CallWorkflow,
    Cancelled,
    Compute,
    ContinueAsNew,
    InvalidInput,
    Queue,
    Race,
    ReceiveSignal,
    Registry,
    Saga,
    Sleep,
    Unavailable,
    activity,
    durable,
)
from raftoral.interface.explanations import cause_line, time_limit_text, why
from raftoral.machines.starts import starting
from raftoral.runtime.schedules.alarms import AlarmRunner
from raftoral.testing import World
from raftoral.values import instant_of
from tests.runtime.remote.rig import in_virtual_time
from tests.runtime.virtual_node import virtual_node

one = Queue("one", concurrency=1)
ledger = []


@activity("note", idempotent=True, task=True)
async def note(text: str) -> None:
    """Record work."""
    ledger.append(text)


@activity("pay")
async def pay() -> None:
    """Be held."""
    raise TimeoutError


def booking(how: str):
    """Book, and then wait for an operator in one of several ways, and for a signal."""
    yield from Compute("book", note, "book").compensate(note, "undo")
    if how == "held":
        yield from Compute("pay", pay)
    elif how == "bug":
        raise KeyError(how)
    elif how.startswith("child "):
        yield from CallWorkflow("child", trip, how.removeprefix("child "))
    elif how == "lost child":
        child = CallWorkflow("child", trip, "wait").best_effort()
        yield from Race("race", child=child, nap=Sleep("20s"))
    yield from ReceiveSignal("go")


@durable
def trip(how: str):
    """Be a saga."""
    yield from Saga(booking(how))


@durable
def loop(turn: int):
    """Never end."""
    yield from Sleep("3s")
    yield from ContinueAsNew(turn + 1)


@durable
def patient():
    """Complete when it is cancelled."""
    with suppress(Cancelled):
        yield from ReceiveSignal("go")


def registry():
    """Return the application, with an empty ledger."""
    ledger.clear()
    return Registry(workflows=[trip, loop], activities=[note, pay], queues=[one])


async def after(seconds, node, run="r"):
    """Wait, and return the view of a run."""
    await asyncio.sleep(seconds)
    return await node.show(run)


async def now(node):
    """Return the node's time in milliseconds."""
    return (await node.show_clock()).now


@pytest.mark.long
@pytest.mark.parametrize("queue", [None, one])
@in_virtual_time
async def test_only_its_time_ends_a_delay(queue):
    """Resumes, a repeated start and a retry do not, and the run takes no permit meanwhile."""
    async with virtual_node(registry()) as node:
        due = await now(node) + 60_000
        await node.start_run(note.task, ["late"], id="r", delay="1m", queue=queue)
        await (await node.start_run(note.task, ["now"], queue=one)).result()
        await node.start_run(note.task, ["late"], id="r", queue=queue)
        for request in (node.resume, node.pause, node.resume, node.resume, node.cancel, node.retry):
            await request("r")
        view = await after(55, node)
        assert (view.status, view.delayed, ledger) == ("paused", True, ["now"])
        assert 0 <= view.starts_at - due < 100
        assert why(view, due).title.startswith("It starts at 2027-")
        assert [each.id for each in await node.list(where="starts > 2027-01-01T00:00Z")] == ["r"]
        assert (await node.attention()).causes == []
        assert ((await after(6, node)).status, ledger) == ("completed", ["now", "late"])


@in_virtual_time
async def test_a_pause_outlasts_a_delay():
    """A date in the past is no delay."""
    async with virtual_node(registry()) as node:
        await node.start_run(note.task, ["paused"], id="r", delay="1s")
        await node.pause("r")
        await node.start_run(note.task, ["past"], start_at=datetime(1960, 1, 1, tzinfo=UTC))
        assert ((await after(5, node)).delayed, ledger) == (False, ["past"])
        await node.resume("r")
        assert (await after(1, node)).status == "completed"


@pytest.mark.long
@in_virtual_time
async def test_a_cancellation_after_a_delay_runs_the_clean_up():
    """Before it, no code runs."""
    async with virtual_node(registry()) as node:
        await node.start_run(trip, ["wait"], id="r", delay="5s")
        await node.cancel("r")
        assert ((await after(6, node)).status, ledger) == ("cancelled", [])
        await node.retry("r")
        await asyncio.sleep(1)
        await node.cancel("r")
        assert ((await after(1, node)).status, ledger) == ("cancelled", ["book", "undo"])


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"delay": timedelta(seconds=-1)}, "delay must be a duration from 0s"),
        ({"delay": timedelta.max}, "to 100 years"),
        ({"delay": 5}, "a duration is a timedelta or a text"),
        ({"cancel_after": "0s"}, "cancel_after must be a duration from 1ms"),
        ({"start_at": datetime(2030, 1, 1)}, "with a time zone"),  # noqa: DTZ001
        ({"start_at": datetime(9999, 1, 1, tzinfo=UTC)}, "before the year 2200"),
        ({"delay": "1s", "start_at": datetime(2030, 1, 1, tzinfo=UTC)}, "not both"),
    ],
)
@in_virtual_time
async def test_an_invalid_time_starts_nothing(options, message):
    """A world refuses it alike."""
    async with virtual_node(registry()) as node:
        with pytest.raises(InvalidInput, match=message):
            await node.start_run(note.task, ["a"], **options)
        assert await node.list() == []
    with pytest.raises(InvalidInput, match=message):
        World(registry(), real=True).start(note.task, "a", **options)


@in_virtual_time
async def test_delayed_starts_leave_half_of_a_group_to_others(monkeypatch):
    """The refusal is temporary."""
    monkeypatch.setattr(starting, "LIVE_RUNS_MAX", 4)
    async with virtual_node(registry()) as node:
        for _ in range(2):
            await node.start_run(note.task, ["late"], delay="1d")
        with pytest.raises(Unavailable, match="no further delayed start"):
            await node.start_run(note.task, ["late"], delay="1d")
        await node.run(note.task, "now")


@in_virtual_time
async def test_delayed_runs_on_a_retired_version_need_attention():
    """The command that is offered selects them, and a migration keeps their delays."""
    async with virtual_node(registry()) as node:
        for version in (1, 2):
            await node.deploy(f"workflow w version {version} () -> int {{ return {version} }}")
        await node.start_run("w", id="r", delay="1m")
        await node.set_version("w", 1, "active")
        (cause,) = (await node.attention()).causes
        *_, where, _, version = shlex.split(cause_line(cause))
        assert [each.id for each in await node.list(where=where)] == ["r"]
        await node.migrate("r", int(version))
        assert ((await after(50, node)).delayed, (await node.attention()).causes) == (True, [])
        assert (await after(11, node)).result == 1


@in_virtual_time
async def test_an_overdue_run_is_compensated_listed_and_logged(caplog):
    """Its limit counts from the end of its delay."""
    async with virtual_node(registry()) as node:
        await node.start_run(trip, ["wait"], id="r", delay="5s", cancel_after="10s")
        view = await after(14, node)
        assert "10s; the run is cancelled in" in time_limit_text(view, await now(node))
        view = await after(2, node)
        assert (view.status, view.overdue, ledger) == ("cancelled", True, ["book", "undo"])
        assert caplog.text.count("cancellation of run r is requested: it has not ended within") == 1
        (cause,) = (await node.attention()).causes
        assert [each.id for each in await node.list(where=cause.where)] == cause.examples == ["r"]


@pytest.mark.long
@pytest.mark.parametrize("queue", [None, one])
@pytest.mark.parametrize("cause", ["an outage", "a past date"])
@in_virtual_time
async def test_a_run_whose_limit_passes_before_its_start_runs_no_code(cause, queue, monkeypatch):
    """A retry then starts it with the whole limit."""
    async with virtual_node(registry()) as node:
        options = {"id": "r", "cancel_after": "2s", "queue": queue}
        if cause == "an outage":
            with monkeypatch.context() as patched:
                patched.setattr(AlarmRunner, "_ring", lambda *_: asyncio.sleep(1))
                await node.start_run(note.task, ["late"], delay="8s", **options)
                await asyncio.sleep(25)
        else:
            past = instant_of(await now(node) - 2_001)
            await node.start_run(note.task, ["late"], start_at=past, **options)
        view = await after(3, node)
        assert (view.status, view.overdue, ledger) == ("cancelled", True, [])
        await node.retry("r")
        assert ((await after(1, node)).status, ledger) == ("completed", ["late"])


@pytest.mark.long
@in_virtual_time
async def test_the_log_calls_no_run_cancelled_that_completes(caplog):
    """Its code may catch the cancellation."""
    async with virtual_node(Registry(workflows=[patient])) as node:
        await node.start_run(patient, id="r", cancel_after="1s")
        assert (await after(2, node)).status == "completed"
        assert "cancellation of run r is requested" in caplog.text
        assert "is cancelled" not in caplog.text


@pytest.mark.long
@in_virtual_time
async def test_a_limit_counts_from_a_past_date():
    """The run starts at once, with the rest of its time."""
    async with virtual_node(registry()) as node:
        past = await now(node) - 50_000
        await node.start_run(trip, ["wait"], id="r", start_at=instant_of(past), cancel_after="1m")
        assert ((await after(1, node)).cancels_at, ledger) == (past + 60_000, ["book"])
        assert ((await after(11, node)).status, ledger) == ("cancelled", ["book", "undo"])


@pytest.mark.long
@in_virtual_time
async def test_a_retry_gets_the_whole_limit_again():
    """The run then leaves `attention`."""
    async with virtual_node(registry()) as node:
        await node.start_run(loop, [0], id="r", cancel_after="10s")
        assert (await after(11, node)).overdue
        await node.retry("r")
        assert ((await after(9, node)).ended, (await node.attention()).causes) == (False, [])
        assert (await after(2, node)).overdue


@pytest.mark.long
@in_virtual_time
async def test_a_limit_covers_a_queue_all_generations_and_scheduled_runs():
    """A run that was never admitted runs no code."""
    async with virtual_node(registry()) as node:
        await node.start_run(loop, [0], id="loop", queue=one, cancel_after="10s")
        await node.start_run(trip, ["wait"], id="r", queue=one, cancel_after="5s")
        view = await node.put_schedule("s", loop, [0], when="@yearly", cancel_after="5s")
        scheduled = await node.trigger_schedule("s")
        await asyncio.sleep(11)
        views = [await node.show(each) for each in ("loop", "r", scheduled)]
        assert [(each.overdue, each.generation) for each in views] == [
            (True, 3),
            (True, 0),
            (True, 1),
        ]
        assert (ledger, view.spec.cancel_after_ms) == ([], 5_000)


@pytest.mark.long
@pytest.mark.parametrize("depth", [0, 1, 2])
@pytest.mark.parametrize("how", ["held", "bug", "wait"])
@in_virtual_time
async def test_a_limit_waits_for_an_operator_and_then_starts_again(how, depth):
    """The run, its child or its grandchild is held, parked or paused."""
    async with virtual_node(registry()) as node:
        await node.start_run(trip, ["child " * depth + how], id="r", cancel_after="10s")
        inner = "r" + "/0/child" * depth
        await asyncio.sleep(1)
        if how == "wait":
            await node.pause(inner)
        view = await after(30, node)
        assert (view.ended, view.cancels_at, "undo" in ledger) == (False, 0, False)
        if how == "bug":
            return
        await (
            node.resume(inner) if how == "wait" else node.resolve(inner, "pay", "done", result=None)
        )
        assert not (await after(9, node)).ended
        assert (await after(2, node)).overdue


@in_virtual_time
async def test_a_child_that_is_no_longer_awaited_suspends_no_limit():
    """It has lost its race while it was paused."""
    async with virtual_node(registry()) as node:
        await node.start_run(trip, ["lost child"], id="r", cancel_after="10s")
        await asyncio.sleep(1)
        (child,) = await node.list(where='parent == "r"')
        await node.pause(child.id)
        assert not (await after(28, node)).ended
        assert (await after(2, node)).overdue


@in_virtual_time
async def test_a_canary_counts_overdue_runs_as_failed():
    """A caller's cancellation does not count."""
    async with virtual_node(registry()) as node:
        await node.deploy("workflow w version 1 () -> int { return 1 }")
        await node.deploy("workflow w version 2 () -> int { sleep 1h\n return 2 }")
        await node.start_run("w", version=2, cancel_after="1s")
        await node.cancel((await node.start_run("w", version=2)).id)
        await asyncio.sleep(2)
        view = await node.compare_versions("w", 2)
        assert (view.canary.failed, view.only_in_canary[0].error) == (1, "Overdue")


@pytest.mark.parametrize("option", ["delay", "cancel_after"])
@in_virtual_time
async def test_the_development_clock_advances_to_an_alarm(option):
    """The run has acted when the call returns."""
    async with virtual_node(registry(), dev=True) as node:
        await node.start_run(trip, ["wait"], id="r", **{option: "30d"})
        view = await node.advance_clock(to="r")
        assert [each.kind for each in view.due] == ["start" if option == "delay" else "time limit"]
        assert ledger == (["book"] if option == "delay" else ["book", "undo"])


def test_a_world_has_both():
    """Its clock skips to each."""
    world = World(registry(), real=True)
    started = world.clock
    world.start(trip, "wait", delay="3d", cancel_after="1h")
    world.run()
    assert (world.status("run"), ledger) == ("cancelled", ["book", "undo"])
    assert world.clock - started == 73 * 3_600_000
