"""A retry that cuts before a compensated step ends the dropped waits as before. One node in virtual time."""

import asyncio
from contextlib import asynccontextmanager
from datetime import timedelta

import pytest

from raftoral import (
    Callback,
    CallWorkflow,
    Compute,
    Now,
    Parallel,
    Race,
    RaftoralError,
    ReceiveSignal,
    Registry,
    Saga,
    Sleep,
    SleepUntil,
    StartWorkflow,
    Unavailable,
    Update,
    WorkflowFailed,
    activity,
    current_attempt,
    durable,
    scope,
)
from raftoral.replay import history as h
from raftoral.replay import rules
from tests.runtime.executors import run
from tests.runtime.virtual_node import virtual_node


class Trip:
    """A saga that holds, executes a body and pays, and its service. Calls in ``down`` fail."""

    def __init__(self):
        self.calls, self.down, self.seconds, self.node = [], {"pay"}, {}, None

    async def serve(self, what, value):
        """Record a call, and return how many of its name came before."""
        count = len(self.keys(what))
        self.calls.append((what, value, current_attempt().idempotency_key))
        await asyncio.sleep(self.seconds.get(what, 0))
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
    """Return a step without a compensation."""
    return Compute(what, "serve", what, value)


def book(what, value=None):
    """Return a step with a compensation."""
    return call(what, value).compensate("serve", f"un{what}", None)


@durable
def kid(what: str):
    """Make one call."""
    return (yield from call(what))


@asynccontextmanager
async def trip(body, *, holds=True):
    """Start the run ``r``. ``body`` gets the result of the hold, which is 0 at first and 1 after a retry."""
    state = Trip()

    @activity("serve")
    async def serve(what: str, value: object) -> int:
        return await state.serve(what, value)

    def steps():
        result = yield from body((yield from book("hold")) if holds else None)
        yield from call("pay")
        return result

    @durable("trip")
    def saga():
        return (yield from Saga(steps()))

    async with virtual_node(Registry(workflows=[saga, kid], activities=[serve])) as state.node:
        await state.node.start("trip", id="r")
        yield state


def reminding(_hold):
    """Remind the guest until they confirm, and return after how many reminders they did."""
    for turn in range(9):
        with scope(f"turn-{turn}"):
            won = yield from Race("race", ReceiveSignal("confirm"), Sleep("2s"))
            yield from call("remind" if won.index else "ticket")
        if not won.index:
            return turn
    return None


@pytest.mark.long
@run
async def test_timers_win_the_races_that_they_won_also_after_a_second_retry():
    """The first retry fails at the hold, before it has reached any of them."""
    async with trip(reminding) as t:
        await asyncio.sleep(5)
        await t.node.signal("r", "confirm")
        await t.fails()
        t.down = {"hold"}
        await t.node.retry("r")
        await t.fails()
        t.down = {"pay"}
        await t.node.retry("r")
        assert await t.retried() == 2
        assert (len(t.keys("remind")), len(t.keys("ticket"))) == (2, 1)
        assert await t.events(h.TimerFired) == await t.events(h.TimerFired, 0)


@pytest.mark.long
@run
async def test_each_message_reaches_the_same_wait():
    """Neither a wait that timed out nor a faster branch takes it."""

    def after(what):
        yield from book(what)
        return (yield from ReceiveSignal("bid", int))

    def body(_hold):
        early = yield from ReceiveSignal("bid", int).timeout("1s")
        raised = yield from Race("early", Update("raise", int), Sleep("1s"))
        bids = yield from Parallel("bids", after("a"), after("b"))
        return [early, raised.index, *bids, (yield from Update("raise", int))]

    async with trip(body) as t:
        t.seconds = {"b": 2}
        await asyncio.sleep(3)
        for bid in (1, 2):
            await t.node.signal("r", "bid", bid)
        await t.node.update("r", "raise", 3)
        t.seconds = {"a": 5}
        assert await t.retried() == [None, 1, 1, 2, 3]


@pytest.mark.long
@run
async def test_a_repeated_step_wins_its_race_however_slow_it_is():
    """The losing child is not revived, and the losing booking does not start."""

    def body(_hold):
        losers = CallWorkflow("kid", kid, "slow"), book("other"), Sleep("3s")
        return (yield from Race("race", book("room"), *losers)).index

    async with trip(body) as t:
        t.seconds = {"room": 1, "other": 2, "slow": 9}
        await t.fails()
        t.seconds = {"room": 20}
        assert await t.retried() == 0
        assert (len(t.keys("slow")), len(t.keys("other"))) == (1, 1)


@pytest.mark.long
@run
async def test_a_branch_that_waited_for_its_own_loser_loses_again():
    """The inner race was decided first, but stayed open until its loser was compensated."""

    def body(_hold):
        inner = Race("inner", Sleep("1s"), book("room"))
        return (yield from Race("outer", inner, Sleep("3s"))).index

    async with trip(body) as t:
        t.seconds = {"room": 2, "unroom": 2}
        assert await t.retried() == 1


@pytest.mark.long
@run
async def test_a_branch_that_was_ahead_at_first_loses_again():
    """Only one of its parallel steps had ended before the winner."""

    def body(_hold):
        return (yield from Race("race", Parallel("both", book("a"), book("b")), book("c"))).index

    async with trip(body) as t:
        t.seconds = {"a": 1, "c": 2, "b": 3}
        await t.fails()
        t.seconds = {"a": 2, "c": 2, "b": 1}
        assert await t.retried() == 1


@pytest.mark.long
@run
async def test_a_branch_that_left_a_failing_compensation_wins_again():
    """Its inner race closed after three failures. The compensation itself ended after the rival's step."""

    def body(_hold):
        undo = call("unroom").retry(20, first="1s", longest="1s")
        inner = Race("inner", Sleep("1s"), call("room").undone_by(lambda _: undo))
        return (yield from Race("outer", inner, book("rival"))).index

    async with trip(body) as t:
        t.seconds, t.down = {"room": 2, "rival": 10, "unrival": 10}, {"pay", "unroom"}
        await asyncio.sleep(12)
        t.down = {"pay"}
        assert await t.retried() == 0


@run
async def test_a_branch_whose_compensation_was_skipped_loses_again():
    """Its inner race stayed open until the skip."""

    def body(_hold):
        inner = Race("inner", Sleep("1s"), book("room"))
        return (yield from Race("outer", inner, Sleep("3s"))).index

    async with trip(body) as t:
        t.seconds = {"room": 2, "unroom": 50}
        await asyncio.sleep(4)
        await t.node.skip("r", "undo/outer[0]/inner[1]/room", reason="by hand")
        assert await t.retried() == 1


@run
async def test_a_child_that_started_before_the_cut_ends_in_its_turn():
    """Its rival had received a signal by then, which must not reach a later wait."""

    def rival():
        yield from Sleep("2s")
        yield from ReceiveSignal("bid", int)
        yield from ReceiveSignal("never")

    def body(_hold):
        race = Race("race", CallWorkflow("kid", kid, "slow"), rival())
        yield from Parallel("both", race, book("room"))
        return (yield from ReceiveSignal("bid", int))

    async with trip(body, holds=False) as t:
        t.seconds = {"room": 1, "slow": 3}
        for bid in (1, 2):
            await t.node.signal("r", "bid", bid)
        assert await t.retried() == 2
        assert len(t.keys("slow")) == 1


@run
async def test_the_losers_continue_if_the_winner_takes_another_path():
    """Nothing waits for a turn that never comes."""

    def picky(hold):
        yield from ReceiveSignal("never") if hold else Sleep("1s")

    def body(hold):
        return (yield from Race("race", picky(hold), CallWorkflow("kid", kid, "slow"))).index

    async with trip(body) as t:
        t.seconds = {"slow": 9}
        assert await t.retried() == 1


@pytest.mark.long
@run
async def test_parallel_steps_are_repeated_in_parallel():
    """Their earlier order does not serialize them."""
    async with trip(lambda _: Parallel("all", *map(book, "abcd"))) as t:
        await t.fails()
        t.seconds = dict.fromkeys("abcd", 10)
        started = asyncio.get_running_loop().time()
        await t.retried()
        assert asyncio.get_running_loop().time() - started < 20


@pytest.mark.long
@run
async def test_sleeps_keep_their_ends_and_time_limits_start_again():
    """The run is cancelled while one sleep has elapsed, and another one and a timeout are running."""

    def body(_hold):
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
        assert [each in before for each in after] == [True, True, False]


@pytest.mark.long
@pytest.mark.parametrize("until", [False, True])
@run
async def test_a_timer_that_a_new_result_changes_is_a_new_timer(until):
    """It must not fire at once because the old one had."""

    def body(hold):
        span = timedelta(seconds=60 if hold else 1)
        yield from SleepUntil((yield from Now()) + span) if until else Sleep(span)

    async with trip(body) as t:
        await t.retried()
        assert asyncio.get_running_loop().time() > 60


def with_callback(send):
    """Return a body that hands out a token with ``send``, and returns the callback's result."""

    def body(hold):
        pending = yield from Callback("hotel", str)
        yield from send(pending.token, hold)
        return (yield from pending.wait())

    return body


@pytest.mark.long
@run
async def test_a_callback_keeps_its_token_and_its_result():
    """While the run has not reached it again, its holder gets the same responses as before."""
    async with trip(with_callback(lambda token, _: call("request", token))) as t:
        await asyncio.sleep(1)
        (token,) = t.values("request")
        await t.node.complete_callback(token, "ROOM-7")
        await t.fails()
        t.down, t.seconds = set(), {"hold": 5}
        await t.node.retry("r")
        await t.node.complete_callback(token, "ROOM-7")
        with pytest.raises(RaftoralError, match="already completed"):
            await t.node.complete_callback(token, "ROOM-8")
        assert (await t.node.reaches("r", "completed")).result == "ROOM-7"
        assert t.values("request") == [token]


@pytest.mark.long
@run
async def test_a_pending_callback_can_be_completed_with_its_old_token():
    """Its holder gets no second request."""
    async with trip(with_callback(lambda token, _: call("request", token))) as t:
        await asyncio.sleep(1)
        await t.node.cancel("r")
        await t.node.reaches("r", "cancelled")
        t.down, t.seconds = set(), {"hold": 2}
        await t.node.retry("r")
        with pytest.raises(Unavailable, match="has not reached callback `hotel` yet"):
            await t.node.complete_callback(*t.values("request"), "ROOM-7")
        await asyncio.sleep(3)
        await t.node.complete_callback(*t.values("request"), "ROOM-7")
        assert (await t.node.reaches("r", "completed")).result == "ROOM-7"


@pytest.mark.long
@pytest.mark.parametrize("holds", [True, False], ids=["opened again", "opened before the cut"])
@run
async def test_a_callback_that_lost_a_race_accepts_its_result_only_after_that_race(holds):
    """Its holder responds while the winner is executed again."""

    def awaiting(pending):
        return (yield from pending.wait())

    def body(_hold):
        pending = yield from Callback("hotel", str)
        yield from call("request", pending.token)
        won = yield from Race("race", awaiting(pending), book("other"))
        yield from call("bill")
        return [won.index, (yield from pending.wait())]

    async with trip(body, holds=holds) as t:
        t.down = {"bill"}
        await t.fails()
        t.down, t.seconds = set(), {"other": 4}
        await t.node.retry("r")
        await asyncio.sleep(2)
        with pytest.raises(Unavailable, match="has not reached callback `hotel` yet"):
            await t.node.complete_callback(*t.values("request"), "ROOM-7")
        await asyncio.sleep(4)
        await t.node.complete_callback(*t.values("request"), "ROOM-7")
        assert (await t.node.reaches("r", "completed")).result == [1, "ROOM-7"]


@run
async def test_a_reopened_callback_accepts_no_other_result_before_its_request_is_reached():
    """Only then is it certain that the holder gets no new request."""

    def send(token, _hold):
        yield from book("room")
        yield from call("request", token)

    async with trip(with_callback(send)) as t:
        await asyncio.sleep(1)
        await t.node.complete_callback(*t.values("request"), "ROOM-7")
        await t.fails()
        t.down, t.seconds = set(), {"room": 4}
        await t.node.retry("r")
        await asyncio.sleep(2)
        with pytest.raises(Unavailable):
            await t.node.complete_callback(*t.values("request"), "ROOM-8")
        assert (await t.node.reaches("r", "completed")).result == "ROOM-7"


@pytest.mark.sampled
@pytest.mark.parametrize("holds", [True, False], ids=["changed", "compensated"])
@run
async def test_a_holder_can_respond_before_its_request_has_ended(holds):
    """The first result does not outlive the request, even if it precedes the first compensated step."""
    step = call if holds else book
    body = with_callback(lambda token, hold: step("request", [token, hold]))
    async with trip(body, holds=holds) as t:
        t.seconds = {"request": 2}
        await asyncio.sleep(1)
        await t.node.complete_callback(t.values("request")[0][0], "ROOM-7")
        await t.fails()
        t.down = set()
        await t.node.retry("r")
        await asyncio.sleep(1)
        await t.node.complete_callback(t.values("request")[1][0], "ROOM-8")
        assert (await t.node.reaches("r", "completed")).result == "ROOM-8"


@pytest.mark.long
@pytest.mark.parametrize(
    "send",
    [
        lambda token, _: book("request", [token]),
        lambda token, _: book("request", [token, "long" * 100]),
        lambda token, hold: call("request", [token, hold]),
    ],
    ids=["compensated", "compensated with long arguments", "changed"],
)
@run
async def test_a_new_request_does_not_get_the_old_result(send):
    """The step that handed out the token is executed again, so the run waits for its holder."""
    async with trip(with_callback(send)) as t:
        await asyncio.sleep(1)
        await t.node.complete_callback(t.values("request")[0][0], "ROOM-7")
        await t.fails()
        t.down = set()
        await t.node.retry("r")
        await asyncio.sleep(1)
        await t.node.complete_callback(t.values("request")[1][0], "ROOM-8")
        assert (await t.node.reaches("r", "completed")).result == "ROOM-8"


@pytest.mark.long
@run
async def test_children_keep_their_results_and_their_handled_failures():
    """A second attempt of the failed child would do the work of its fallback again."""

    def body(_hold):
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

    def body(_hold):
        yield from StartWorkflow("kid", kid, "card")
        yield from Sleep("1s")

    async with trip(body) as t:
        t.down.add("card")
        await t.retried()
        await asyncio.sleep(5)
        assert (await t.node.show("r/0/kid")).status == "failed"


@run
async def test_a_completed_step_with_a_changed_call_is_reported(caplog):
    """Its earlier call stays in effect."""
    async with trip(lambda hold: call("ticket", hold)) as t:
        await t.retried()
        assert t.values("ticket") == [0, 1]
        assert caplog.text.count("step `ticket` was completed before the retry") == 1


def keyed(hold):
    """Have explicit keys on a compensated step, on its compensation, and on a step whose call changes."""
    refund = call("refund").idempotency_key("refund")
    yield from call("charge").idempotency_key("charge").undone_by(lambda _: refund)
    yield from call("mail", hold).idempotency_key("mail")
    yield from call("ship").idempotency_key("ship")
    yield from call("bill").idempotency_key("bill")


@pytest.mark.long
@pytest.mark.parametrize("new_keys", [False, True])
@run
async def test_explicit_keys_change_after_a_compensation_and_on_request(new_keys):
    """A step that was never attempted, or whose arguments change, keeps its key."""
    async with trip(keyed) as t:
        t.down = {"ship"}
        await t.fails()
        await t.node.retry("r")
        await t.fails()
        t.down = {"charge"}
        await t.node.retry("r")
        await t.retried(new_keys=new_keys)
        last = "charge/retry-3" if new_keys else "charge/retry-2"
        assert t.keys("charge") == ["charge", "charge/retry-1", "charge/retry-2", last]
        assert t.keys("refund") == ["refund", "refund/retry-1"]
        assert ({*t.keys("mail")}, t.keys("bill")) == ({"mail"}, ["bill"])


@pytest.mark.long
@run
async def test_a_run_with_the_rules_of_release_0_4_is_retried_as_it_was(monkeypatch):
    """Members of that release apply the same retry."""
    monkeypatch.setattr(rules, "CURRENT", rules.RELEASE_0_4)

    def body(_hold):
        yield from book("charge").idempotency_key("charge")
        yield from Sleep("1s")

    async with trip(body) as t:
        await t.retried()
        assert t.keys("charge") == ["charge", "charge"]
        assert await t.events(h.TimerStarted) != await t.events(h.TimerStarted, 0)
