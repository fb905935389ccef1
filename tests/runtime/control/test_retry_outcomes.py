"""What a retry keeps of sleeps, callbacks, children and keys. One node in virtual time."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from raftoral import (
    Callback,
    CallWorkflow,
    Compute,
    Parallel,
    ReceiveSignal,
    Registry,
    Sleep,
    StartWorkflow,
    WorkflowFailed,
    activity,
    current_attempt,
    durable,
)
from raftoral.replay import history as h
from tests.runtime.executors import run
from tests.runtime.virtual_node import virtual_node


class Trip:
    """A run that executes a body and pays, and its service. Calls in ``down`` fail."""

    def __init__(self):
        self.calls, self.down, self.node = [], {"pay"}, None

    async def serve(self, what, value):
        """Record a call, and return how many of its name came before."""
        count = len(self.keys(what))
        self.calls.append((what, value, current_attempt().idempotency_key))
        if what in self.down:
            raise WorkflowFailed("Down", what)
        return count

    def keys(self, what):
        """Return the idempotency keys of the calls with a name."""
        return [key for name, _, key in self.calls if name == what]

    def values(self, what):
        """Return the arguments of the calls with a name."""
        return [value for name, value, _ in self.calls if name == what]

    async def fails(self):
        """Wait until the run has failed."""
        await self.node.reaches("r", "failed", 100)

    async def retried(self, **options):
        """Retry the failed run after the outage, and return its result."""
        await self.fails()
        self.down = set()
        await self.node.retry("r", **options)
        return (await self.node.reaches("r", "completed", 100)).result

    async def events(self, kind, generation=None):
        """Return the run's events of a kind."""
        events = map(h.decode, (await self.node.history("r", generation=generation)).events)
        return [each for each in events if isinstance(each, kind)]


def call(what, value=None):
    """Return a step that declares the outage."""
    return Compute(what, "serve", what, value).raises("Down")


@durable
def kid(what: str):
    """Make one call."""
    return (yield from call(what))


@asynccontextmanager
async def trip(body):
    """Start the run ``r``."""
    state = Trip()

    @activity("serve")
    async def serve(what: str, value: object) -> int:
        return await state.serve(what, value)

    @durable("trip")
    def steps():
        result = yield from body()
        yield from call("pay")
        return result

    async with virtual_node(Registry(workflows=[steps, kid], activities=[serve])) as state.node:
        await state.node.start("trip", id="r")
        yield state


@pytest.mark.long
@run
async def test_sleeps_keep_their_ends_and_time_limits_start_again():
    """The run is cancelled while one sleep has elapsed, and another one and a timeout are running."""

    def body():
        yield from Sleep("2s", "elapsed")
        yield from Parallel("both", Sleep("20s"), ReceiveSignal("go").timeout("20s"))

    async with trip(body) as t:
        await asyncio.sleep(9)
        await t.node.cancel("r")
        await t.node.reaches("r", "cancelled")
        t.down = set()
        await t.node.retry("r")
        await t.node.reaches("r", "completed", 100)
        before, after = await t.events(h.TimerStarted, 0), await t.events(h.TimerStarted)
        assert [each in before for each in after] == [True, True, True, False]


@pytest.mark.long
@run
async def test_a_pending_callback_can_be_completed_with_its_old_token():
    """Its holder gets no second request."""

    def body():
        pending = yield from Callback("hotel", str)
        yield from call("request", pending.token)
        return (yield from pending.wait())

    async with trip(body) as t:
        await asyncio.sleep(1)
        await t.node.cancel("r")
        await t.node.reaches("r", "cancelled")
        t.down = set()
        await t.node.retry("r")
        await asyncio.sleep(3)
        await t.node.complete_callback(*t.values("request"), "ROOM-7")
        assert (await t.node.reaches("r", "completed")).result == "ROOM-7"


@pytest.mark.long
@run
async def test_children_keep_their_results_and_their_handled_failures():
    """A second attempt of the failed child would do the work of its fallback again."""

    def body():
        try:
            yield from CallWorkflow("first", kid, "card")
        except WorkflowFailed:
            return (yield from CallWorkflow("fallback", kid, "invoice"))

    async with trip(body) as t:
        t.down.add("card")
        await t.fails()
        await t.node.retry("r")
        assert await t.retried() == 0
        assert (len(t.keys("card")), len(t.keys("invoice"))) == (1, 1)


@pytest.mark.long
@run
async def test_a_detached_child_that_failed_by_itself_stays_failed():
    """As it does if the retry keeps its request."""

    def body():
        yield from StartWorkflow("kid", kid, "card")
        yield from Sleep("1s")

    async with trip(body) as t:
        t.down.add("card")
        await t.retried()
        await asyncio.sleep(5)
        assert (await t.node.show("r/0/kid")).status == "failed"


@pytest.mark.long
@pytest.mark.parametrize("new_keys", [False, True])
@run
async def test_explicit_keys_change_only_on_request(new_keys):
    """A step that was never attempted keeps its key."""

    def body():
        for what in ("mail", "ship", "bill"):
            yield from call(what).idempotency_key(what)

    async with trip(body) as t:
        t.down = {"ship"}
        await t.fails()
        await t.node.retry("r")
        await t.retried(new_keys=new_keys)
        assert t.keys("ship") == ["ship", "ship", "ship/retry-2" if new_keys else "ship"]
        assert (t.keys("mail"), t.keys("bill")) == (["mail"], ["bill"])
