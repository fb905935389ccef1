"""The law of schedules: each due time runs once, or is skipped for a stated reason.

A whole node runs in virtual time, with slow and repeated proposals. The due times come from arithmetic alone.
"""

import asyncio
from random import Random

import pytest

from raftoral import Registry, Sleep, UsageError, durable
from raftoral.advice import slips
from raftoral.values import instant_of
from tests import virtual
from tests.runtime.virtual_node import virtual_node

CALENDARS = {
    "every 1s": (1, 0),
    "every 3s offset 1s": (3, 1),
    "*/2 * * * * *": (2, 0),
    "3-59/5 * * * * *": (5, 3),
}
"""The period and the offset of each, in seconds."""

LATENCY_MS = 60
"""The longest delay of a proposal."""

PUNCTUAL_MS = 10_000


@durable
def reading(revision: int = 0):
    """End soon."""
    yield from Sleep("1ms")


def seconds_of(when, after, until):
    """Return the due times after one timestamp and up to another, in milliseconds."""
    period, offset = CALENDARS[when]
    seconds = range(after // 1000 + 1, until // 1000 + 1)
    return {each * 1000 for each in seconds if each % period == offset}


def id_of(at):
    """Return the id of a time's run."""
    return f"s@{instant_of(at):%Y-%m-%dT%H:%M:%S}Z"


class Operator:
    """Changes one schedule at random, and keeps the ledger of what was asked."""

    def __init__(self, node, seed, overlap, catch_up):
        self.node, self.random = node, Random(seed)
        self.options = {"overlap": overlap, "catch_up": catch_up}
        self.now = node.engine.services.times.now
        self.when, self.is_paused, self.since = "every 1s", True, self.now()
        self.due = set()
        self.optional = set()
        """The times that met a call which added or removed them."""
        self.in_long_outage, self.backfilled = set(), set()
        self.backfill_starts = 0

    def slow_down(self):
        """Delay each proposal, and repeat some."""
        routing = self.node.engine.services.routing
        propose = routing.propose

        async def slowly(group, command):
            await asyncio.sleep(self.random.randrange(LATENCY_MS) / 1000)
            result = await propose(group, command)
            if self.random.random() < 0.1:  # The response was lost.
                result = await propose(group, command)
            return result

        routing.propose = slowly

    def times(self, after, until):
        """Return the times that the present settings ask for."""
        return set() if self.is_paused else seconds_of(self.when, after, until)

    async def change(self, call, when, is_paused):
        """Await a call that leads to these settings, and enter the times until its end in the ledger."""
        started = self.now()
        self.due |= self.times(self.since, started)
        await call
        self.since = self.now()
        old = self.times(started, self.since)
        self.when, self.is_paused = when, is_paused
        new = self.times(started, self.since)
        self.due |= old & new
        self.optional |= old ^ new

    def put(self, when):
        """Return a put that may change the input."""
        revision = [self.random.randrange(3)]
        return self.node.put_schedule("s", reading, revision, when=when, **self.options)

    async def edit(self):
        """Put the schedule, often with the same calendar."""
        when = self.random.choice([self.when, self.random.choice([*CALENDARS])])
        await self.change(self.put(when), when, self.is_paused)

    async def pause_or_resume(self):
        """Change whether the schedule is paused."""
        call = self.node.resume_schedule if self.is_paused else self.node.pause_schedule
        await self.change(call("s"), self.when, not self.is_paused)

    async def backfill(self):
        """Backfill four recent seconds, which is refused if they have runs of an earlier calendar."""
        end = self.now() - self.random.randrange(2_000, 20_000)
        existing = await self.run_ids()
        due = [*map(id_of, sorted(seconds_of(self.when, end - 4_001, end)))]
        try:
            run_ids = await self.node.backfill_schedule(
                "s", instant_of(end - 4_000), instant_of(end)
            )
        except UsageError as error:
            period = {*map(id_of, seconds_of("every 1s", end - 4_001, end))}
            has_other_runs = (await self.run_ids() & period) - {*due}
            if has_other_runs and "would repeat work" in str(error):
                return
            raise
        assert run_ids == due
        self.backfilled |= {*run_ids} - existing
        self.backfill_starts += len(run_ids)

    async def outage(self):
        """Let no leader fire for a while. An edit may arrive shortly before the new leader."""
        services, started = self.node.engine.services, self.now()
        (group,) = services.routing.started_groups()
        services._schedule_runner.on_leadership(group, False)
        await asyncio.sleep(self.random.choice([0, 3, 25]))
        edit = asyncio.create_task(self.random.choice([self.edit, self.idle])())
        await asyncio.sleep(self.random.random() * 2)
        services._schedule_runner.on_leadership(group, True)
        await edit
        await asyncio.sleep(1)
        self.in_long_outage |= {*range(started // 1000 * 1000, self.now() - PUNCTUAL_MS, 1000)}

    async def idle(self):
        """Do nothing."""
        await asyncio.sleep(1)

    async def run_ids(self):
        """Return the ids of all runs."""
        return {run.id for run in await self.node.list(limit=1000)}

    async def play(self):
        """Perform random actions, and let the last runs end."""
        self.slow_down()
        await self.change(self.put(self.when), self.when, False)
        actions = [self.edit] * 6 + [self.backfill, self.outage, self.pause_or_resume]
        for _ in range(40):
            # Most calls arrive around a whole second, when a time may be due.
            await asyncio.sleep((2000 - self.now() % 1000 + self.random.randrange(-80, 80)) / 1000)
            while_paused = [self.edit, self.backfill, self.pause_or_resume, self.pause_or_resume]
            await self.random.choice(while_paused if self.is_paused else actions)()
        await asyncio.sleep(10)
        await self.change(self.node.pause_schedule("s"), self.when, True)
        await asyncio.sleep(5)


@pytest.mark.long
@pytest.mark.in_ci(2)
@pytest.mark.parametrize(
    ("seed", "overlap", "catch_up"),
    [
        (0, "allow", "7d"),
        (1, "skip", "0s"),
        (2, "allow", "0s"),
        (3, "buffer_one", "7d"),
        (4, "cancel_other", "7d"),
        (5, "terminate_other", "0s"),
        (6, "skip", "7d"),
        (7, "allow", "7d"),
    ],
)
@virtual.in_virtual_time
async def test_each_due_time_runs_once_or_is_skipped_for_a_reason(seed, overlap, catch_up):
    """This holds across edits, pauses, backfills, outages and new leaders."""
    async with virtual_node(Registry(workflows=[reading])) as node:
        operator = Operator(node, seed, overlap, catch_up)
        with slips.capture():
            await operator.play()
        view, run_ids = await node.schedule("s"), await operator.run_ids()
    due, optional = ({*map(id_of, each)} for each in (operator.due, operator.optional))
    assert len(due) > 10
    assert run_ids <= due | optional | operator.backfilled, "a run that nobody asked for"
    # A backfill's start that joins a run counts as fired if it is delivered twice.
    assert 0 <= view.fired - len(run_ids) <= 2 * operator.backfill_starts
    without_run = due - run_ids
    assert len(without_run) <= view.left_out, "a time has no run, and does not count as skipped"
    may_be_skipped = (due | optional) - (run_ids - operator.backfilled)
    assert view.left_out <= len(may_be_skipped), "a time has fired twice"
    if overlap == "allow":  # Only the catch-up window is a reason to skip.
        too_late = operator.in_long_outage if catch_up == "0s" else set()
        assert without_run <= {*map(id_of, too_late)}
        assert view.left_out <= len(too_late)
