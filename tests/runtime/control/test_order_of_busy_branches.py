"""A busy branch keeps an earlier message first, whatever its shape, and delays no stop without one."""

# ruff: noqa: D101, D102

import asyncio
import contextlib
import decimal
import enum
import functools
import operator
from contextlib import nullcontext, suppress
from dataclasses import dataclass

import pytest

from raftoral import (
    Cancelled,
    Compute,
    Parallel,
    Race,
    ReceiveSignal,
    Registry,
    Saga,
    Sleep,
    WorkflowFailed,
    activity,
    durable,
    scope,
)
from raftoral.replay.effects.base import Effect
from tests.advice.following import cli
from tests.runtime.control.test_order import started, virtual, virtual_node, work


class Lookup:
    """A registry whose method hides what it returns."""

    def __init__(self, **entries):
        self._entries = entries

    def find(self, name):
        return operator.getitem(self._entries, name)


def await_withdrawal():
    return (yield from ReceiveSignal("withdraw"))


def ship():
    yield from Compute("ship", work, 20).best_effort()


def ship_after_withdrawal():
    yield from ReceiveSignal("withdraw")
    yield from ship()


def await_name(name):
    return (yield from ReceiveSignal(name))


class Claim:
    def withdrawn(self):
        yield from ReceiveSignal("withdraw")

    def ship_by_kind(self):
        yield from Compute(getattr(self, "kind", "ship"), work, 20).best_effort()

    def step_ship(self):
        yield from ship()


class Withdrawal(Effect):
    def __iter__(self):
        return (yield from ReceiveSignal("withdraw"))


class Shipment(Effect):
    def __iter__(self):
        return (yield from ship())


@functools.singledispatch
def dispatched(_value):
    yield from await_withdrawal()


class Kind(enum.Enum):
    REFUND = ("refund", await_withdrawal)

    def __init__(self, _text, handler):
        self.handler = handler


WAITS, STEPS = Lookup(it=await_withdrawal), Lookup(it=ship)
EFFECTS, GENERIC = Lookup(it=ReceiveSignal("withdraw")), Lookup(it=await_name)

# Each ends with a wait for `withdraw`.
WAITING = [
    "WAITS.find('it')()",
    "EFFECTS.find('it')",
    "GENERIC.find('it')('withdraw')",
    "getattr(Claim(), 'withdrawn')()",
    "getattr(Claim(), 'WITHDRAWN'.lower())()",
    "operator.methodcaller('withdrawn')(Claim())",
    "Withdrawal()",
    "Kind['refund'.upper()].handler()",
    "dispatched(1)",
    "Lookup(it=ReceiveSignal('withdraw')).find('it')",
    "Lookup(it=lambda: ReceiveSignal('withdraw')).find('it')()",
    "Lookup(it=ReceiveSignal).find('it')('withdraw')",
    "globals()['await_withdrawal']()",
    "Race(None, WAITS.find('it')(), ship())",
]
WORKING = [
    "STEPS.find('it')()",
    "getattr(Claim(), 'step_ship')()",
    "getattr(Claim(), f'step_{str(1) and \"ship\"}')()",
    "Lookup(it=Claim()).find('it').step_ship()",
    "Shipment()",
    "Lookup(it=ship_after_withdrawal).find('it')()",
    "Lookup(it=Claim()).find('it').ship_by_kind()",
]


def _branch(last):
    names = dict(globals())
    first = "yield from Compute('remind', work, 20).best_effort()"
    exec(f"def branch():\n    {first}\n    yield from {last}", names)
    return names["branch"]


BRANCHES = {last: _branch(last) for last in WAITING + WORKING}


@durable
def claim(last: str):
    """Wait for a withdrawal after the race too, in the same helper."""
    won = yield from Race("race", approved=ReceiveSignal("approve"), busy=BRANCHES[last]())
    if won.name == "approved":
        yield from await_withdrawal()
    return won.name


@pytest.mark.parametrize("last", BRANCHES)
@virtual
async def test_an_earlier_signal_counts_if_the_branch_can_reach_a_wait_for_it(last):
    async with virtual_node(Registry.of(claim, work)) as node:
        await started(node, claim, last)
        await node.signal("r", "withdraw")
        await node.signal("r", "approve")
        winner, within = ("busy", 30) if last in WAITING else ("approved", 8)
        assert (await node.reaches("r", "completed", within)).result == winner


def remind_then(name):
    yield from Compute("remind", work, 20).best_effort()
    yield from ReceiveSignal(name)


def confirm_if_large():
    if not (yield from Compute("check", work, 5).best_effort()):
        raise KeyError
    yield from ReceiveSignal("confirm")


def confirm_unless_small():
    with contextlib.suppress(KeyError):
        yield from confirm_if_large()


def scoped(name):
    with scope(name):
        yield from remind_then(name)


def refuse_after_withdrawal():
    yield from remind_then("withdraw")
    raise WorkflowFailed("Withdrawn")


def both_unless_refused():
    try:
        yield from Parallel(None, refuse_after_withdrawal(), remind_then("other"))
    except WorkflowFailed:
        return


def ship_unless_refused(flow):
    try:
        yield from flow
        yield from ship()
    except WorkflowFailed:
        return


def both():
    yield from Parallel(None, refuse_after_withdrawal(), remind_then("other"))
    yield from ship()


def refuse_after_race():
    yield from withdrawable()
    raise WorkflowFailed("Withdrawn")


def later(flow):
    yield from ship()
    yield from flow


class Declined(Exception):
    pass


def withdrawable():
    yield from Race(None, ReceiveSignal("withdraw"), ship())


def then_ship():
    yield from withdrawable()
    yield from ship()


@activity(raises=[Declined])
async def decline():
    await asyncio.sleep(20)
    raise Declined


def confirm_if_paid():
    yield from Compute("pay", decline).best_effort()
    yield from ReceiveSignal("confirm")


def tolerant():
    yield from Parallel(None, remind_then("withdraw"), confirm_if_paid()).tolerate()


def any_one():
    yield from Parallel(None, ReceiveSignal("other"), Sleep("1s")).enough(1)


GROUPS = {
    "tolerated failure of a step": (tolerant, "busy"),
    "later tolerated failure of a step": (lambda: later(tolerant()), "busy"),
    "parallel beside a tolerated failure": (
        lambda: Parallel(
            None, remind_then("withdraw"), Parallel(None, confirm_if_paid()).tolerate()
        ),
        "busy",
    ),
    "parallel beside a step that is enough": (
        lambda: Parallel(None, later(remind_then("withdraw")), later(any_one())),
        "busy",
    ),
    "race": (withdrawable, "busy"),
    "race in a race": (lambda: Race(None, withdrawable(), ReceiveSignal("other")), "busy"),
    "race in a parallel": (lambda: Parallel(None, withdrawable()), "busy"),
    "parallel of races": (lambda: Parallel(None, withdrawable(), withdrawable()), "approved"),
    "parallel of races that needs more": (
        lambda: Parallel(None, *(Race(None, remind_then(it)) for it in ("withdraw", "other"))),
        "approved",
    ),
    "parallel that can skip a wait": (
        lambda: Parallel(None, remind_then("withdraw"), confirm_unless_small()),
        "busy",
    ),
    "parallel of scopes": (lambda: Parallel(None, scoped("withdraw"), scoped("other")), "approved"),
    "parallel that fails": (both_unless_refused, "busy"),
    "later parallel that fails": (lambda: later(both_unless_refused()), "busy"),
    "parallel that fails before a step": (lambda: ship_unless_refused(both()), "busy"),
    "later failure before a step": (lambda: ship_unless_refused(later(both())), "busy"),
    "race that fails a parallel": (
        lambda: ship_unless_refused(Parallel(None, refuse_after_race(), ReceiveSignal("other"))),
        "busy",
    ),
    "tolerated failure": (
        lambda: Parallel(None, refuse_after_withdrawal(), ReceiveSignal("other")).tolerate(),
        "approved",
    ),
    "race before a step": (then_ship, "approved"),
    "parallel": (lambda: Parallel(None, remind_then("withdraw"), ship()), "busy"),
    "parallel that needs more": (
        lambda: Parallel(None, remind_then("withdraw"), remind_then("other")),
        "approved",
    ),
}


@durable
def nested(group: str):
    """Race the approval against a branch that is a group itself."""
    won = yield from Race("race", approved=ReceiveSignal("approve"), busy=GROUPS[group][0]())
    return won.name


@pytest.mark.parametrize("group", GROUPS)
@virtual
async def test_an_earlier_signal_counts_inside_a_running_group(group):
    async with virtual_node(Registry.of(nested, work, decline)) as node:
        await started(node, nested, group)
        await node.signal("r", "withdraw")
        await node.signal("r", "approve")
        winner = GROUPS[group][1]
        view = await node.reaches("r", "completed", 50 if winner == "busy" else 8)
        assert view.result == winner


def sleep_then_ship():
    yield from Sleep("5s")
    yield from Compute("ship", work, 1).best_effort()


def poll():
    for _ in range(30):
        yield from Sleep("2s")
        yield from Compute(None, renew).best_effort()


def limited_reminder():
    yield from Race(None, Compute("hang", work, 900).best_effort(), Sleep("10s"))
    yield from ReceiveSignal("sign")


THIRD = {
    "timer": (lambda: Sleep("5s"), "withdrawn"),
    "timeout": (lambda: ReceiveSignal("other").timeout("5s"), "withdrawn"),
    "step": (lambda: Compute("ship", work, 5).best_effort(), "withdrawn"),
    "step after a sleep": (sleep_then_ship, "withdrawn"),
    "sleeps that renew a lease": (poll, "signed"),
}


@durable
def three_ways(third: str):
    won = yield from Race(
        "race",
        signed=limited_reminder(),
        withdrawn=ReceiveSignal("withdraw"),
        third=THIRD[third][0](),
    )
    return won.name


@pytest.mark.parametrize("third", THIRD)
@virtual
async def test_a_third_branch_does_not_pass_a_message_that_waits(third):
    BEATS.clear()
    async with virtual_node(Registry.of(three_ways, work, renew)) as node:
        await started(node, three_ways, third)
        await node.signal("r", "sign")
        await node.signal("r", "withdraw")
        assert (await node.reaches("r", "completed", 30)).result == THIRD[third][1]
    assert len(BEATS) >= 4 or "lease" not in third


def pay_if_confirmed():
    if (yield from Race(None, ReceiveSignal("confirm"), Sleep("5s"))).index == 0:
        return
    yield from ReceiveSignal("never")


@durable
def inner_deadline():
    return (yield from Race("race", busy=remind_then("withdraw"), paid=pay_if_confirmed())).name


@virtual
async def test_the_deadline_of_an_inner_race_lets_no_message_pass_an_outer_rival():
    async with virtual_node(Registry.of(inner_deadline, work)) as node:
        await started(node, inner_deadline)
        await node.signal("r", "withdraw")
        await node.signal("r", "confirm")
        assert (await node.reaches("r", "completed", 30)).result == "busy"


def give_up():
    yield from Sleep("5s")
    raise WorkflowFailed("GaveUp")


def escalate():
    try:
        yield from give_up()
    except WorkflowFailed:
        yield from ship()


def book_until_refused():
    yield from Compute("book", work, 0).compensate(work, 15)
    yield from Sleep("5s")
    check("bad")


def book_then_review():
    yield from Compute("book", work, 0).compensate(work, 15)
    yield from Race(None, limited_reminder(), ReceiveSignal("withdraw"), Sleep("5s"))


def review():
    return Race(None, limited_reminder(), ReceiveSignal("withdraw"))


# Each with whether the withdrawal stays unread.
CONTESTS = {
    "deadline around a race": (lambda: Race(None, review(), Sleep("5s")), False),
    "deadline inside a saga": (lambda: Saga(book_then_review()), False),
    "later message beside it": (
        lambda: Race(None, review(), ReceiveSignal("other"), Sleep("5s")),
        False,
    ),
    "failure that is not enough": (
        lambda: Parallel(None, limited_reminder(), ReceiveSignal("withdraw"), give_up()).enough(1),
        True,
    ),
    "timeout of a wait that has its signal": (
        lambda: Race(
            None,
            limited_reminder(),
            ReceiveSignal("withdraw"),
            ReceiveSignal("other").timeout("5s"),
        ),
        True,
    ),
    "deadline whose error is caught": (
        lambda: Race(None, limited_reminder(), ReceiveSignal("withdraw"), escalate()),
        True,
    ),
    "deadline that compensates": (
        lambda: Race(None, limited_reminder(), ReceiveSignal("withdraw"), book_until_refused()),
        True,
    ),
    "message with more to do": (
        lambda: Race(
            None, limited_reminder(), ship_after_withdrawal(), ReceiveSignal("other"), Sleep("5s")
        ),
        True,
    ),
}


@durable
def contest(name: str):
    yield from CONTESTS[name][0]()


@pytest.mark.parametrize("name", CONTESTS)
@virtual
async def test_only_the_oldest_waiting_message_wins_and_only_at_the_end(name):
    async with virtual_node(Registry.of(contest, work)) as node:
        await started(node, contest, name)
        for signal in ("sign", "withdraw", "other"):
            await node.signal("r", signal)
        await node.reaches("r", "completed", 30)
        unread = str((await node.show("r")).unread)
        assert "other" in unread
        assert ("withdraw" in unread) == CONTESTS[name][1]


@durable
def refunding():
    won = yield from Race(
        "race", signed=limited_reminder(), withdrawn=ship_after_withdrawal(), due=Sleep("5s")
    )
    return won.name


@virtual
async def test_a_waiting_message_that_cannot_win_stays_unread():
    async with virtual_node(Registry.of(refunding, work)) as node:
        await started(node, refunding)
        await node.signal("r", "sign")
        await node.signal("r", "withdraw")
        assert (await node.reaches("r", "completed", 30)).result == "due"
        assert "withdraw" in str((await node.show("r")).unread)


THREE_WAYS = """
activity slow.check() timeout 1h idempotent
activity quick.ship() timeout 1h idempotent
workflow claim version 1 () -> string {
  signal sign()
  signal withdraw()
  race as winner {
    branch review {
      compute slow.check() best_effort
      await sign
      give "signed"
    }
    on withdraw { give "withdrawn" }
    %s
  }
  return winner
}
test "the withdrawal wins" for claim {
  mock slow.check returns none
  mock slow.check takes 20m
  mock quick.ship returns none
  mock quick.ship takes 5m
  at 10s signal sign()
  at 90s signal withdraw()
  expect result == "withdrawn"
}
"""
SHIP = "compute quick.ship() best_effort"


@pytest.mark.parametrize(
    "third",
    [
        f'after 5m {{\n{SHIP}\ngive "due"\n}}',
        f'branch other {{\n{SHIP}\ngive "shipped"\n}}',
        f'branch other {{\n{SHIP}\nsleep 1m\ngive "slept"\n}}',
    ],
)
def test_nor_does_one_in_rwf(third, tmp_path):
    (file := tmp_path / "claim.rwf").write_text(THREE_WAYS % third)
    cli(f"test {file}")


def slow_to_stop():
    try:
        yield from ReceiveSignal("never")
    finally:
        yield from Sleep("10s")


def edit_until_withdrawn():
    while (yield from Race(None, ReceiveSignal("edit", str), slow_to_stop())).value != "withdraw":
        pass


@durable
def limited():
    """Race a deadline against inner races whose losers take longer than that to stop."""
    won = yield from Race("race", deadline=Sleep("8s"), busy=edit_until_withdrawn())
    return won.name


@pytest.mark.parametrize("edits", [["withdraw"], ["a", "withdraw"]])
@virtual
async def test_a_timer_waits_for_an_inner_race_that_an_earlier_signal_has_decided(edits):
    async with virtual_node(Registry.of(limited)) as node:
        await started(node, limited)
        for each in edits:
            await node.signal("r", "edit", each)
        assert (await node.reaches("r", "completed", 40)).result == "busy"


@virtual
async def test_later_signals_do_not_starve_that_timer():
    async with virtual_node(Registry.of(limited)) as node:
        await started(node, limited)
        await node.signal("r", "edit", "early")
        await asyncio.sleep(8.5)
        await node.signal("r", "edit", "late")
        await asyncio.sleep(5)
        for _ in range(20):
            await node.signal("r", "edit", "later")
        assert (await node.reaches("r", "completed", 25)).result == "deadline"


BEATS = []


@activity(idempotent=True)
async def renew():
    BEATS.append(None)


def heartbeat():
    while True:
        yield from Sleep("2s")
        yield from Compute(None, renew).best_effort()


def race_for(name):
    yield from Race(None, ReceiveSignal(name), slow_to_stop())


@durable
def leased():
    won = yield from Race("race", a=race_for("a"), b=race_for("b"), beat=heartbeat())
    return won.name


@virtual
async def test_the_timers_of_branches_that_cannot_win_keep_firing():
    """Those are an endless heartbeat, and the clean-ups of two inner races."""
    BEATS.clear()
    async with virtual_node(Registry.of(leased, renew)) as node:
        await started(node, leased)
        await node.signal("r", "a")
        await node.signal("r", "b")
        assert (await node.reaches("r", "completed", 40)).result == "a"
    assert len(BEATS) >= 4


def check(note):
    if note == "bad":
        raise WorkflowFailed("BadNote")


def parse(note):
    try:
        int(note)
    except ValueError:
        raise WorkflowFailed("BadNote") from None


@dataclass(frozen=True)
class Note:
    text: str


READ = []


def checked_notes():
    while True:
        check((yield from ReceiveSignal("note")))


def parsed_notes():
    while True:
        parse((yield from ReceiveSignal("note")))


def notes_until_bad():
    while True:
        try:
            int((yield from ReceiveSignal("note")))
        except ValueError:
            return


def notes_until_suppressed():
    with suppress(ValueError):
        while True:
            int((yield from ReceiveSignal("note")))


def one_note():
    READ.append(note := Note((yield from ReceiveSignal("note"))))
    try:
        int(note.text)
    except ValueError:
        return


def money():
    return decimal.localcontext(prec=9)


def typed_notes():
    from raftoral import Cancelled

    try:
        with scope("notes"), nullcontext(), money():
            while True:
                yield from one_note()
    except Cancelled:
        return
    except WorkflowFailed:
        READ.clear()
        raise


MANAGERS = Lookup(it=suppress(ValueError))


def notes_in_unknown_manager():
    with operator.methodcaller("find", "it")(MANAGERS):
        while True:
            int((yield from ReceiveSignal("note")))


class Errors:
    Cancelled = ValueError


def notes_until_namesake():
    try:
        while True:
            int((yield from ReceiveSignal("note")))
    except Errors.Cancelled:
        return


def notes_until_chosen(is_strict=True):
    try:
        while True:
            int((yield from ReceiveSignal("note")))
    except ValueError if is_strict else Cancelled:  # noqa: B030
        return


LISTENERS = {
    each.__name__: each
    for each in (
        *(checked_notes, parsed_notes, notes_until_bad, notes_until_suppressed, typed_notes),
        *(notes_in_unknown_manager, notes_until_namesake, notes_until_chosen),
    )
}


@durable
def listening(listener: str):
    try:
        won = yield from Race("race", notes=LISTENERS[listener](), busy=remind_then("withdraw"))
    except WorkflowFailed:
        return "refused"
    return won.name


@pytest.mark.parametrize("listener", LISTENERS)
@virtual
async def test_a_listener_waits_only_if_an_error_can_end_it(listener):
    READ.clear()
    async with virtual_node(Registry.of(listening, work)) as node:
        await started(node, listening, listener)
        await node.signal("r", "withdraw")
        await node.signal("r", "note", "bad")
        assert (await node.reaches("r", "completed", 30)).result == "busy"
        assert bool(READ) == (listener == "typed_notes")
