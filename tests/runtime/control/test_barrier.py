"""The barrier delays only what could win against an earlier message. `test_order` shows that it does delay that."""

import asyncio
from contextlib import nullcontext

import pytest

from raftoral import (
    Approval,
    Callback,
    CallWorkflow,
    Compute,
    Decision,
    ForEach,
    Parallel,
    Race,
    ReceiveSignal,
    Registry,
    Saga,
    Sleep,
    Unavailable,
    Update,
    activity,
    durable,
)
from raftoral.owner.barrier import Barrier
from raftoral.owner.core import RunOwner
from raftoral.testing import World
from tests.runtime.control.asks import virtual
from tests.runtime.control.asserting import asserting
from tests.runtime.virtual_node import virtual_node

SEEN = []


@activity(idempotent=True)
async def work(note: str, seconds: int = 0) -> None:
    """Keep a note or a token, and take some time."""
    SEEN.append(note)
    await asyncio.sleep(seconds)


def _step(note, seconds=0):
    return Compute(None, work, note, seconds).best_effort()


@durable
def picker():
    """Wait for a signal."""
    yield from ReceiveSignal("picked")


def _main():
    yield from CallWorkflow("pick", picker).best_effort()
    yield from ReceiveSignal("paid")


def _notes():
    while True:
        yield from _step((yield from ReceiveSignal("note", str)))


def _updates():
    while True:
        yield from Update("address", str, str)


def _approvals():
    number = 0
    while True:
        number += 1
        yield from Approval(f"extra-{number}", "cost")
        yield from _step("approved")


def _notes_until_done():
    while (note := (yield from ReceiveSignal("note", str))) != "done":
        yield from _step(note)


def _twice():
    yield from ReceiveSignal("note")
    yield from _step("note")
    yield from ReceiveSignal("note")


def _confirmed():
    yield from ReceiveSignal("confirm")


def _then_helper():
    yield from ReceiveSignal("note")
    yield from _step("note")
    yield from _confirmed()


LISTENERS = {"twice": _twice, "asserting": lambda: asserting(_step), "then_helper": _then_helper}


@durable
def listening(listener: str):
    """Race the main flow against one listener."""
    return (yield from Race("race", main=_main(), notes=LISTENERS[listener]())).name


@durable
def order(ends: bool = False):
    """Race the main flow against listeners."""
    notes = _notes_until_done() if ends else _notes()
    won = yield from Race(
        "race", main=_main(), notes=notes, updates=_updates(), approvals=_approvals()
    )
    return won.name


def _polls_and_waits(job):
    yield from _only_polls(job)
    yield from job.wait()


@durable
def polling(waits: bool, has_read: bool):
    """Use a callback in a busy branch."""
    job = yield from Callback("job", str)
    yield from _step(job.token, 2)
    if has_read:
        yield from job.wait()
    branch = _polls_and_waits(job) if waits else _only_polls(job)
    return (yield from Race("race", branch=branch, stop=ReceiveSignal("stop"))).name


def _only_polls(job):
    for _ in range(4):
        yield from Compute(None, work, job.token, 5).best_effort()


def _both():
    yield from _step("pack", 20)
    yield from Parallel("both", ReceiveSignal("legal"), ReceiveSignal("finance"))


@durable
def signed():
    """Race a branch that ends with two waits."""
    return (yield from Race("race", branch=_both(), stop=ReceiveSignal("stop"))).name


def _finish(needs_both):
    if needs_both:
        yield from Parallel("both", ReceiveSignal("legal"), ReceiveSignal("finance"))
    else:
        yield from ReceiveSignal("withdraw")


def _either():
    yield from _step("remind", 20)
    yield from _finish(needs_both=False)


def _approves():
    yield from Approval("manager", "c-1")


def _pays_until_receipt():
    yield from _approves()
    yield from _step("pay")
    yield from ReceiveSignal("receipt")


@durable
def contested(pays: bool = False):
    """Race an approval against a busy branch that ends in a helper."""
    approved = _pays_until_receipt() if pays else _approves()
    return (yield from Race("race", approved=approved, withdrawn=_either())).name


@durable
def payment(races: bool = True):
    """Refund what was paid before a cancellation."""
    paid = yield from Callback("paid", str)
    yield from _step(paid.token)
    winner = "paid"
    if races:
        rivals = {"slow": _step("slow", 20), "withdrawn": ReceiveSignal("withdraw")}
        winner = (yield from Race("race", paid=paid.wait(), **rivals)).name
    else:
        yield from paid.wait()
    try:
        yield from Sleep("1h")
        yield from ReceiveSignal("later")
    finally:
        yield from _step(f"undo {winner}")


def _vote(_number):
    vote = yield from Callback("vote", int)
    yield from _step(vote.token)
    return (yield from vote.wait())


@durable
def votes(count: int, needed: int):
    """Take the first results."""
    return (yield from ForEach("votes", range(count), _vote).enough(needed)).values()


@durable
def quorum():
    """Notify three approvers, of whom two are enough."""
    asks = (Approval("vote", "c-1").notify(work) for _ in range(3))
    return len((yield from Parallel("votes", *asks).enough(2)).values())


@activity
async def mail(_approval_id: str, seconds: int) -> None:
    """Take some time, or fail with an unknown outcome."""
    await asyncio.sleep(seconds)
    if not seconds:
        raise TimeoutError


def _notified(seconds, in_saga):
    if in_saga:
        yield from Compute("book", work, "book").compensate(work, "undo")
    yield from Approval("manager", "c-1").notify(mail, seconds)


@durable
def claim(seconds: int, in_saga: bool = False):
    """Race an approval that notifies against a withdrawal, and go on."""
    approved = Saga(_notified(seconds, in_saga))
    won = yield from Race("race", approved=approved, withdrawn=ReceiveSignal("withdraw"))
    yield from _step("next")
    return won.name


RWF = """
activity work(note: string, seconds: int) idempotent
workflow order_rwf version 1 () {
    signal paid()
    signal note()
    signal confirm()
    race {
        branch main {
            compute work("pack", 600) best_effort retry 2
            await paid
        }
        branch notes { BODY }
    }
}
"""
NOTE = 'await note\n compute work("note", 0) best_effort retry 2\n'


def registry():
    """Return all of these workflows."""
    SEEN.clear()
    workflows = [
        picker,
        order,
        polling,
        signed,
        payment,
        votes,
        quorum,
        claim,
        contested,
        listening,
    ]
    return Registry(workflows=workflows, activities=[work, mail], lint=False)


async def started(node, workflow, *args, signals=()):
    """Start the run ``r``, let it reach its first step, and send it signals."""
    await node.start(workflow, *args, id="r")
    await asyncio.sleep(1)
    for name in signals:
        await node.signal("r", name)


@virtual
async def test_a_listener_waits_for_no_busy_branch():
    """Not with a signal, an update or a decision."""
    async with virtual_node(registry()) as node:
        await started(node, order, signals=["paid"])
        await node.signal("r", "note", "fragile")
        assert await node.update("r", "address", "Elm St", timeout=5) == "Elm St"
        await node.decide((await node.approvals())[0].id, Decision(True))
        await asyncio.sleep(1)
        assert SEEN == ["fragile", "approved"]


@pytest.mark.parametrize("listener", LISTENERS)
@virtual
async def test_a_note_waits_unless_its_branch_never_ends(listener):
    """The step between two waits might be a payment, which must not follow the earlier message."""
    async with virtual_node(registry()) as node:
        await started(node, listening, listener, signals=["paid", "note"])
        await asyncio.sleep(5)
        assert ("note" in SEEN) is (listener == "asserting")


@virtual
async def test_a_listener_asks_no_outbox(monkeypatch):
    """The signal that would end the race does."""
    monkeypatch.setattr(Barrier, "holds", lambda *_: SEEN.append("asked"))
    monkeypatch.setattr("raftoral.owner.mailboxes.has_earlier", lambda *_: True)
    async with virtual_node(registry()) as node:
        await started(node, signed)
        await node.start(order, id="o")
        await node.update("o", "address", "Elm St", timeout=5)
        assert "asked" not in SEEN
        await node.signal("r", "stop")
        await asyncio.sleep(1)
        assert "asked" in SEEN


@virtual
async def test_a_listener_that_may_return_says_why_it_waits():
    """Its message could win, and the advice lets the run go on."""
    async with virtual_node(registry()) as node:
        await started(node, order, True, signals=["paid"])
        await node.signal("r", "note", "done")
        await asyncio.sleep(100)
        assert "signal `note` may end its race" in (await node.show("r")).reason
        await node.signal("r/0/race/main/pick", "picked")
        assert (await node.reaches("r", "completed")).result == "main"


@pytest.mark.parametrize(
    ("body", "is_read"),
    [
        (f"while true max 99 {{ {NOTE} }}", True),
        (f"{NOTE} await confirm", False),
        (f"while true max 99 {{ {NOTE} break }}", False),
        (f"while true max 99 {{ {NOTE} for x in [1, 2] {{ if x == 1 {{ break }} }} }}", True),
        (f"while true max 99 {{ {NOTE} break }} await confirm", False),
        (NOTE, False),
    ],
)
@virtual
async def test_a_message_of_rwf_waits_only_if_its_branch_can_end(body, is_read):
    """The compiler states that."""
    async with virtual_node(registry()) as node:
        await node.deploy(RWF.replace("BODY", body))
        await started(node, "order_rwf", signals=["paid", "note"])
        await asyncio.sleep(5)
        assert ("note" in SEEN) is is_read


@pytest.mark.parametrize(
    ("waits", "has_read", "winner"),
    [(False, False, "stop"), (True, True, "stop"), (True, False, "branch")],
)
@virtual
async def test_a_result_is_a_rival_only_until_the_code_has_it(waits, has_read, winner):
    """A use of its token is no wait."""
    async with virtual_node(registry()) as node:
        await started(node, polling, waits, has_read)
        await node.complete_callback(SEEN[0], "ok")
        await asyncio.sleep(3)
        await node.signal("r", "stop")
        assert (await node.reaches("r", "completed", 30)).result == winner


@pytest.mark.parametrize(
    ("early", "winner"), [(["legal"], "stop"), (["legal", "finance"], "branch")]
)
@virtual
async def test_a_last_parallel_needs_all_its_messages(early, winner):
    """With only one, the stop does not wait for the step."""
    async with virtual_node(registry()) as node:
        await started(node, signed, signals=[*early, "stop"])
        assert (
            await node.reaches("r", "completed", 8 if winner == "stop" else 30)
        ).result == winner


@pytest.mark.parametrize("pause_s", [50, 0])
@virtual
async def test_a_paused_run_reads_a_result_that_no_rival_precedes(pause_s):
    """Neither a step that ends later nor a cancellation passes it, although a signal for later is unread."""
    async with virtual_node(registry()) as node:
        await started(node, payment, signals=["later"])
        await node.pause("r")
        await node.complete_callback(SEEN[0], "ok")
        await asyncio.sleep(pause_s)
        await node.cancel("r")
        await node.resume("r")
        await node.reaches("r", "cancelled", 30)
        assert SEEN[-1] == "undo paid"


@virtual
async def test_a_paused_run_keeps_a_result_behind_its_rival():
    """It reads neither until it is resumed."""
    async with virtual_node(registry()) as node:
        await started(node, payment)
        await node.pause("r")
        await node.signal("r", "withdraw")
        await node.complete_callback(SEEN[0], "ok")
        await asyncio.sleep(1)
        await node.resume("r")
        await asyncio.sleep(30)
        await node.cancel("r")
        await node.reaches("r", "cancelled")
        assert SEEN[-1] == "undo withdrawn"


@virtual
async def test_a_cancellation_passes_no_result_outside_a_race(monkeypatch):
    """Not even one that the owner has yet to see."""
    async with virtual_node(registry()) as node:
        await started(node, payment, False, signals=["later"])
        with monkeypatch.context() as patch:
            patch.setattr(RunOwner, "has_result", lambda *_: False)
            await node.complete_callback(SEEN[0], "ok")
            await node.cancel("r")
        await node.reaches("r", "cancelled")
        assert SEEN[-1] == "undo paid"


@virtual
async def test_the_results_of_a_quorum_are_read_together(monkeypatch):
    """The oldest ones win, and the group is not searched for each of them."""
    searches, receive = [], RunOwner._receive_oldest
    monkeypatch.setattr(RunOwner, "_receive_oldest", lambda *args: searches.append(receive(*args)))
    async with virtual_node(registry()) as node:
        await started(node, votes, 40, 30)
        results = enumerate(reversed(SEEN))
        await asyncio.gather(*(node.complete_callback(token, n) for n, token in results))
        assert sorted((await node.reaches("r", "completed")).result) == [*range(30)]
        assert len(searches) < 10


@virtual
async def test_an_approval_in_a_contest_can_notify():
    """The one that loses is withdrawn."""
    async with virtual_node(registry()) as node:
        await started(node, quorum)
        for approval_id in SEEN[:2]:
            await node.decide(approval_id, Decision(True))
        assert (await node.reaches("r", "completed")).result == 2
        assert (len(SEEN), await node.approvals()) == (3, [])


@pytest.mark.parametrize("in_saga", [False, True])
@pytest.mark.parametrize("seconds", [5, 0], ids=["in flight", "held"])
@virtual
async def test_the_notification_of_a_losing_approval_leaves_no_doubt(seconds, in_saga):
    """Its link leads to a withdrawn approval, so nobody has anything to check."""
    async with virtual_node(registry()) as node:
        await started(node, claim, seconds, in_saga)
        assert bool((await node.show("r")).holds) is (seconds == 0)
        await node.signal("r", "withdraw")
        view = await node.reaches("r", "completed", 30)
        assert (view.result, view.holds, (await node.attention()).causes) == ("withdrawn", [], [])
        assert ("undo" in SEEN) is in_saga


@pytest.mark.parametrize("winner", ["approved", "withdrawn"])
@virtual
async def test_a_decision_in_a_race_is_refused_until_the_notification_has_ended(winner):
    """Until then, a later signal would win against it."""
    async with virtual_node(registry()) as node:
        await started(node, claim, 6)
        (approval,) = await node.approvals()
        with pytest.raises(Unavailable, match="yet to wait for this approval"):
            await node.decide(approval.id, Decision(True))
        if winner == "approved":
            await node.decide(approval.id, Decision(True))
        await node.signal("r", "withdraw")
        assert (await node.reaches("r", "completed", 30)).result == winner


def test_a_world_refuses_that_decision_too():
    """Here the notification is held."""
    world = World(Registry(workflows=[claim], activities=[work, mail], lint=False), real=True)
    world.start(claim, 0)
    world.run()
    with pytest.raises(Unavailable, match="yet to wait for this approval"):
        world.decide(world.approvals()[0].id, Decision(True))


@pytest.mark.parametrize(
    ("early", "is_refused"),
    [(["withdraw"], True), (["legal", "finance"], True), (["legal"], False)],
)
@virtual
async def test_each_last_effect_of_a_helper_counts_by_itself(early, is_refused):
    """The `Parallel` of one alternative does not need the message of the other."""
    async with virtual_node(registry()) as node:
        await started(node, contested, signals=early)
        with pytest.raises(Unavailable) if is_refused else nullcontext():
            await node.decide((await node.approvals())[0].id, Decision(True))


@virtual
async def test_a_decision_waits_although_its_branch_needs_another_message():
    """It would start the payment of a claim that was withdrawn."""
    async with virtual_node(registry()) as node:
        await started(node, contested, True, signals=["withdraw"])
        with pytest.raises(Unavailable, match="an earlier message `withdraw`"):
            await node.decide((await node.approvals())[0].id, Decision(True))
        assert (await node.reaches("r", "completed", 30)).result == "withdrawn"
        assert SEEN == ["remind"]
