"""What was acknowledged first arrives first. `tests.harness.runs.contests` has random stories of this."""

import asyncio
from datetime import UTC, datetime, timedelta

import pytest

from raftoral import (
    Approval,
    Callback,
    Compute,
    ContinueAsNew,
    Decision,
    InvalidInput,
    Log,
    Race,
    RaftoralError,
    ReceiveSignal,
    Registry,
    Subscribe,
    Topic,
    Unavailable,
    UnknownDefinition,
    WorkflowFailed,
    activity,
    durable,
)
from raftoral.codec import pack
from raftoral.ids import GroupId
from raftoral.machines import commands, send_queue
from raftoral.machines.runs import mail
from raftoral.machines.topics import hubs
from raftoral.replay import topic_ids
from raftoral.replay.effects.queues import Queue
from raftoral.runtime import engine
from raftoral.runtime.control.delivery import send_queues
from raftoral.storage.memory import MemoryNodeStore
from raftoral.transactions.outbox import signal_message
from tests.harness.runs.player import _key_ring
from tests.runtime.control.asks import virtual
from tests.runtime.virtual_node import virtual_node

TOKENS = {}
BROKEN = set()
PRICES = Topic("prices", int, keep="10s")


@activity(idempotent=True, raises="Broken")
async def work(seconds: int, token: str = "") -> None:
    """Keep a token, and take some time."""
    TOKENS["last"] = token or TOKENS.get("last")
    await asyncio.sleep(seconds)
    if seconds in BROKEN:
        raise WorkflowFailed("Broken")


@durable
def claim(continues: bool = False):
    """Open the race only after a step."""
    check = yield from Callback("check", str)
    yield from Compute("ask", work, 5, check.token)
    won = yield from Race("race", checked=check.wait(), withdrawn=ReceiveSignal("withdraw"))
    if continues:
        yield from ContinueAsNew()
    return won.name


@durable
def checked():
    """Wait for a callback without a rival, and leave a signal for later."""
    check = yield from Callback("check", str).timeout("1m")
    yield from Compute("ask", work, 4, check.token)
    result = yield from check.wait()
    if result == "more":
        yield from ReceiveSignal("later")
    return result


def _remind_and_listen():
    yield from Compute("remind", work, 20).best_effort()
    yield from ReceiveSignal("withdraw")
    yield from Log("withdrawn")


def _listen_and_ship():
    yield from Compute("pack", work, 20).best_effort()
    yield from ReceiveSignal("withdraw")
    yield from Compute("ship", work, 20).best_effort()


@durable
def busy(ends_there: bool, asks: bool = False):
    """Race a branch that takes a step before its wait."""
    rival = Approval("manager", "c-1") if asks else ReceiveSignal("stop")
    branch = _remind_and_listen() if ends_there else _listen_and_ship()
    return (yield from Race("race", rival=rival, branch=branch)).name


def _name_of(claim):
    return f"withdraw-{claim}"


def _remind_and_listen_for(claim):
    yield from Compute("remind", work, 20).best_effort()
    yield from ReceiveSignal(_name_of(claim))


def _pay_until_receipt():
    yield from ReceiveSignal("approved")
    yield from Compute("pay", work, 0, "paid").best_effort()
    yield from ReceiveSignal("receipt")


@durable
def paying(claim: int):
    """Race a payment between two waits against a busy branch that computes its signal's name."""
    won = yield from Race("race", paid=_pay_until_receipt(), gone=_remind_and_listen_for(claim))
    return won.name


@durable
def render():
    """Wait for a holder that sends heartbeats."""
    done = yield from Callback("done", str).heartbeat("10s")
    yield from Compute("submit", work, 0, done.token)
    try:
        return (yield from done.wait())
    except WorkflowFailed as failure:
        return failure.name


@durable
def numbered(count: int):
    """Wait for signals with computed names."""
    for number in range(count):
        yield from ReceiveSignal(f"approval-{number}")
    yield from Compute("work", work, 1)
    return (yield from ReceiveSignal("done"))


@durable
def watch():
    """Subscribe, and wait."""
    yield from Subscribe(PRICES, "k")
    yield from ReceiveSignal("done")


RWF = """
error Broken { }
activity work(seconds: int) idempotent raises Broken
workflow busy_rwf version 1 () -> string {
    signal stop()
    signal withdraw()
    race {
        branch listen {
            compute work(20) best_effort retry 2
            await withdraw
        }
        on stop { return "rival" }
    }
    return "branch"
}
"""


def registry():
    """Return all of these workflows."""
    TOKENS.clear()
    BROKEN.clear()
    workflows = [claim, checked, busy, paying, render, numbered, watch, PRICES]
    return Registry(workflows=workflows, activities=[work], queues=[Queue("q", per_key=1)])


async def started(node, workflow, *args):
    """Start the run ``r``, and let it reach its first step."""
    await node.start(workflow, *args, id="r")
    await asyncio.sleep(1)


@pytest.mark.parametrize("is_encrypted", [False, True])
@pytest.mark.parametrize("first", ["withdrawn", "checked"])
@virtual
async def test_a_result_and_a_signal_keep_their_order(first, is_encrypted):
    """Both arrive before their race opens. `show` names the loser."""
    settings = {"encryption": _key_ring()} if is_encrypted else {}
    async with virtual_node(registry(), **settings) as node:
        await started(node, claim)
        await node.signal("r", "withdraw") if first == "withdrawn" else None
        for _ in range(2):
            await node.complete_callback(TOKENS["last"], "ok")
        await node.signal("r", "withdraw") if first == "checked" else None
        view = await node.reaches("r", "completed")
        assert view.result == first
        assert view.unread[0].startswith(
            "the result of callback check" if first == "withdrawn" else "signal withdraw"
        )


@virtual
async def test_a_lost_result_is_named_after_its_generation():
    """It does not reach the callback with its path in the next one."""
    async with virtual_node(registry()) as node:
        await started(node, claim, True)
        await node.signal("r", "withdraw")
        await node.complete_callback(TOKENS["last"], "ok")
        await asyncio.sleep(20)
        view = await node.show("r")
        assert (view.status, view.generation) == ("running", 1)
        assert view.set_aside[0].startswith("callback check: its result was accepted")


@virtual
async def test_a_result_without_a_rival_waits_for_nothing():
    """Neither an earlier signal for later nor a pause delays it."""
    async with virtual_node(registry()) as node:
        await started(node, checked)
        await node.signal("r", "later")
        await asyncio.sleep(5)
        await node.pause("r")
        await node.complete_callback(TOKENS["last"], "ok")
        assert (await node.reaches("r", "completed")).result == "ok"


@virtual
async def test_a_retry_reads_the_result_that_its_run_had_not():
    """The holder does not come again."""
    async with virtual_node(registry()) as node:
        BROKEN.add(4)
        await started(node, checked)
        await node.signal("r", "later")
        await node.complete_callback(TOKENS["last"], "more")
        await node.reaches("r", "failed")
        BROKEN.clear()
        await node.retry("r")
        assert (await node.reaches("r", "completed")).result == "more"


@virtual
async def test_a_cancellation_does_not_pass_an_accepted_result():
    """The result is in the history before it."""
    async with virtual_node(registry()) as node:
        await started(node, checked)
        state = node.engine.host.groups[GroupId(1)].state
        await node.complete_callback(TOKENS["last"], "ok")
        assert not mail.has_had_any(state, "r")
        await node.start(claim, id="c")
        await asyncio.sleep(1)
        node.engine.services.requests._has_outbox = lambda: True
        await node.complete_callback(TOKENS["last"], "ok")
        assert (await node.show("c")).unread == ["the result of callback check"]
        await node.cancel("c")
        assert (await node.reaches("c", "cancelled")).unread == []


@pytest.mark.parametrize(("ends_there", "winner"), [(True, "branch"), (False, "rival")])
@virtual
async def test_a_message_waits_only_for_a_branch_that_an_earlier_one_ends(ends_there, winner):
    """A signal that the branch reads on its way does not delay the stop of its work."""
    async with virtual_node(registry()) as node:
        await started(node, busy, ends_there)
        await node.signal("r", "withdraw")
        await node.signal("r", "stop")
        assert (await node.reaches("r", "completed", 30 if ends_there else 8)).result == winner


@pytest.mark.parametrize(("first", "is_paid"), [("withdraw-7", False), ("receipt", True)])
@virtual
async def test_no_step_follows_an_earlier_message_with_a_computed_name(first, is_paid):
    """Another earlier signal delays nothing."""
    async with virtual_node(registry()) as node:
        await started(node, paying, 7)
        await node.signal("r", first)
        await node.signal("r", "approved")
        view = await node.reaches("r", "completed", 8 if is_paid else 30)
        assert (view.result, TOKENS["last"]) == (("paid", "paid") if is_paid else ("gone", None))


@pytest.mark.parametrize(
    "wait",
    [
        "await withdraw",
        'await withdraw\n log "gone"',
        'parallel {\n branch a { await withdraw }\n branch b { log "b" }\n }',
        "if 1 < 2 { await withdraw } else { sleep 1s }",
        "race {\n on withdraw { }\n after 1h { }\n }",
        "try { compute work(2) best_effort } catch Broken { await withdraw }",
        "while true max 9 {\n await withdraw\n if 1 < 2 { break }\n }",
        "try {\n while true max 1 { await withdraw }\n } catch { }",
        *(
            f"try {{\n {failing}\n compute work(60) best_effort\n }} catch Broken {{ }}"
            for failing in (
                "await withdraw\n require 2 < 1 else Broken()",
                "parallel {\n branch a { sleep 1h }\n branch b {\n race {\n"
                " on withdraw { fail Broken() }\n after 1h { }\n }\n }\n }",
            )
        ),
    ],
)
@virtual
async def test_a_message_waits_for_a_busy_branch_of_rwf(wait):
    """The compiler states the branch's last waits."""
    async with virtual_node(registry()) as node:
        await node.deploy(RWF.replace("await withdraw", wait))
        BROKEN.add(2)
        await started(node, "busy_rwf")
        await node.signal("r", "withdraw")
        await node.signal("r", "stop")
        assert (await node.reaches("r", "completed", 30)).result == "branch"


@pytest.mark.parametrize(
    ("other", "sent", "winner"),
    [
        ("await confirm", ["withdraw", "confirm"], "branch"),
        ("await confirm", ["withdraw"], "rival"),
        ("await confirm\n require 1 < 2 else Broken()", ["withdraw"], "rival"),
        ("race {\n on confirm { }\n on stop { }\n }", ["withdraw"], "rival"),
        ("if 1 < 2 { give 1 }\n await confirm", ["withdraw"], "branch"),
    ],
)
@virtual
async def test_a_parallel_of_rwf_needs_an_earlier_message_for_each_wait(other, sent, winner):
    both = f"parallel as _got {{\n branch a {{ await withdraw\n give 0 }}\n branch b {{ {other}\n give 2 }}\n }}"
    source = RWF.replace("await withdraw", both).replace(
        "signal stop()", "signal stop()\nsignal confirm()"
    )
    async with virtual_node(registry()) as node:
        await node.deploy(source)
        await started(node, "busy_rwf")
        for name in (*sent, "stop"):
            await node.signal("r", name)
        assert (
            await node.reaches("r", "completed", 30 if winner == "branch" else 8)
        ).result == winner


@virtual
async def test_a_decision_behind_an_earlier_signal_is_refused_for_now():
    """It would not count."""
    async with virtual_node(registry()) as node:
        await started(node, busy, True, True)
        (approval,) = await node.approvals()
        await node.signal("r", "withdraw")
        with pytest.raises(Unavailable, match="an earlier message `withdraw`"):
            await node.decide(approval.id, Decision(True))
        assert (await node.reaches("r", "completed", 30)).result == "branch"


@pytest.mark.parametrize(("silent_s", "result"), [(4, "done"), (12, "HeartbeatTimeout")])
@virtual
async def test_an_outage_is_not_a_holders_silence(silent_s, result):
    """The limit starts again at its end."""
    store = MemoryNodeStore()
    store.close = lambda: None
    async with virtual_node(registry(), store=store) as node:
        await started(node, render)
    token = TOKENS["last"]
    await asyncio.sleep(60)
    async with virtual_node(registry(), store=store) as node:
        await asyncio.sleep(silent_s)
        if (await node.show("r")).status == "running":
            await node.complete_callback(token, "done")
        assert (await node.reaches("r", "completed")).result == result


@virtual
async def test_a_name_that_no_wait_can_have_is_refused():
    """A computed name has its literal parts."""
    async with virtual_node(registry()) as node:
        await started(node, numbered, 1)
        await node.signal("r", "approval-7")
        with pytest.raises(InvalidInput, match="takes no signal aproval-0"):
            await node.signal("r", "aproval-0")


@pytest.mark.parametrize("is_direct_first", [False, True])
@virtual
async def test_one_id_counts_once_by_both_ways(is_direct_first):
    """An outbox has only its digest."""
    async with virtual_node(registry()) as node:
        await started(node, numbered, 1)
        by_outbox = topic_ids.with_time(signal_message("r", "done", None, "e-1").request, 1)
        for each in ("e-1", by_outbox) if is_direct_first else (by_outbox, "e-1"):
            await node.signal("r", "done", id=each)
        assert len((await node.show("r")).unread) == 1


@virtual
async def test_a_replacing_run_takes_a_signal_that_the_old_one_has_read():
    """One that was unread still counts once."""
    async with virtual_node(registry()) as node:
        BROKEN.add(1)
        await started(node, numbered, 1)
        for _ in range(2):
            await node.signal("r", "done", 7, id="d")
            await node.signal("r", "approval-0", id="a")
            await asyncio.sleep(3)
            if BROKEN:
                BROKEN.clear()
                await node.start(numbered, 1, id="r", policy="retry_failed")
        view = await node.reaches("r", "completed")
        assert (view.result, view.unread) == (7, [])


def _joined_name(claim):
    yield from Compute("remind", work, 20).best_effort()
    yield from ReceiveSignal("-".join(["claim", claim, "withdraw"]))


def _lowered_name(claim):
    yield from Compute("remind", work, 20).best_effort()
    yield from ReceiveSignal(f"CLAIM-{claim}-WITHDRAW".lower())


def _listed_names(claim):
    yield from Compute("remind", work, 20).best_effort()
    yield from Race(None, *[ReceiveSignal(f"claim-{claim}-{it}") for it in ("withdraw", "drop")])


@durable
def prefixed(claim: str, form: int):
    """Race two signals whose computed names start alike."""
    rival = (_joined_name, _lowered_name, _listed_names)[form](claim)
    won = yield from Race("race", yes=ReceiveSignal(f"claim-{claim}-approve"), no=rival)
    return won.name


@pytest.mark.parametrize("form", range(3))
@virtual
async def test_the_pattern_of_the_later_message_hides_no_earlier_one(form):
    """The busy branch computes its name."""
    async with virtual_node(Registry.of(prefixed, work)) as node:
        await started(node, prefixed, "7", form)
        await node.signal("r", "claim-7-withdraw")
        await node.signal("r", "claim-7-approve")
        assert (await node.reaches("r", "completed", 30)).result == "no"


class _Shipment:
    def run(self):
        yield from Compute("ship", work, 20, "shipped").best_effort()


def _pack_and_ship():
    yield from Compute("pack", work, 20).best_effort()
    yield from getattr(_Shipment(), "run")()  # noqa: B009


@durable
def stoppable():
    """Race a branch whose last effect is unknown, and read a note afterwards."""
    won = yield from Race("race", stop=ReceiveSignal("stop"), work=_pack_and_ship())
    yield from ReceiveSignal("note")
    return won.name


@virtual
async def test_a_signal_for_later_delays_no_stop_of_an_unknown_effect():
    """The workflow awaits that name elsewhere."""
    TOKENS.clear()
    async with virtual_node(Registry.of(stoppable, work)) as node:
        await started(node, stoppable)
        await node.signal("r", "note")
        await node.signal("r", "stop")
        assert ((await node.reaches("r", "completed", 8)).result, TOKENS["last"]) == ("stop", None)


@activity
async def undeclared() -> None:
    """Fail until it is mended."""
    if BROKEN:
        raise KeyError


@durable
def held_once():
    """Take a step that is held, and then wait."""
    yield from Compute("step", undeclared)
    yield from ReceiveSignal("done")


@virtual
async def test_a_keyed_start_joins_a_run_that_was_held():
    """That run has requested its permit again, under another kind of name."""
    BROKEN.add(0)
    async with virtual_node(Registry.of(held_once, Queue("q", per_key=1))) as node:
        await node.start_run(held_once, id="r", queue="q", key="k")
        await asyncio.sleep(5)
        BROKEN.clear()
        await node.resolve("r", "step", "again")
        await asyncio.sleep(5)
        assert (await node.start_run(held_once, id="r", queue="q", key="k")).id == "r"


@virtual
async def test_a_keyed_start_returns_once_its_queue_has_it(monkeypatch):
    """So a later run of that key cannot pass it on the way there."""
    deliver, delivered = send_queues._Lane._deliver, []

    async def slowly(self, sent):
        await asyncio.sleep(2)
        delivered.append(await deliver(self, sent))
        return delivered[-1]

    monkeypatch.setattr(send_queues._Lane, "_deliver", slowly)
    async with virtual_node(registry()) as node:
        await node.start_run(numbered, [0], id="r", queue="q", key="k")
        assert delivered


@pytest.mark.parametrize("when", [{"delay": "1h"}, {"start_at": datetime(2040, 1, 1, tzinfo=UTC)}])
@virtual
async def test_a_delayed_keyed_start_does_not_wait_for_its_queue(when):
    """It has no request yet."""
    async with virtual_node(registry()) as node:
        await node.start_run(numbered, [0], id="r", queue="q", key="k", **when)
        assert (await node.show("r")).status == "paused"


@virtual
async def test_a_start_during_the_first_deploy_is_to_be_repeated(monkeypatch):
    """The workflow is not unknown, as a misspelled one is."""
    deploy_all, errors = engine.deploy_all, []

    async def after_starts(workflows, definitions):
        for name in (claim.name, "misspelled"):
            with pytest.raises(RaftoralError) as caught:
                await definitions.find(name, None, run_id="r")
            errors.append(caught.type)
        return await deploy_all(workflows, definitions)

    monkeypatch.setattr(engine, "deploy_all", after_starts)
    async with virtual_node(registry()):
        assert errors == [Unavailable, UnknownDefinition]


@virtual
async def test_the_ids_of_a_busy_key_expire():
    """Until then, a duplicate is ignored."""
    async with virtual_node(registry(), retention=timedelta(seconds=5)) as node:
        state = node.engine.host.groups[GroupId(1)].state
        for number in range(15):
            await node.publish(PRICES, "k", number, id=f"e{number}")
            await asyncio.sleep(2)
        ids = [topic_ids.event_id(f"e{number}") for number in range(15)]
        kept = [bool(mail.SIGNAL.find(state, "topic.prices:k", each)) for each in ids]
        assert (kept[:4], kept[-8:]) == ([False] * 4, [True] * 8)
        with pytest.raises(InvalidInput, match="at most 4,096 characters"):
            await node.publish(PRICES, "k" * 5_000, 1)


@virtual
async def test_subscribers_of_a_full_key_take_turns(monkeypatch):
    """No entry posts the kept events for all of them, and each still gets all."""
    monkeypatch.setattr(hubs, "BACKLOG_MAX", 20)
    post, backlogs = send_queue.post_all, []

    def counted(context, messages):
        backlogs.append(send_queue.count(context.txn))
        return post(context, messages)

    async with virtual_node(registry()) as node:
        await asyncio.gather(*(node.publish(PRICES, "k", number) for number in range(20)))
        monkeypatch.setattr(send_queue, "post_all", counted)
        await asyncio.gather(*(node.start(watch, id=f"w{number}") for number in range(8)))
        await asyncio.sleep(5)
        assert [len((await node.show(f"w{number}")).unread) for number in range(8)] == [20] * 8
        assert max(backlogs) < 80


@virtual
async def test_rwf_parks_at_a_signal_that_it_cannot_read():
    """One that no node has checked stays in the mailbox."""
    source = "workflow typed version 1 () { signal ok(n: int)\n await ok }"
    async with virtual_node(registry()) as node:
        await node.deploy(source)
        await started(node, "typed")
        unchecked = commands.Signal("r", "ok", "s", pack({"n": "one"}), ordered=True)
        await node.engine.services.routing.propose_for_run("r", unchecked.encode())
        view = await node.reaches("r", "parked")
        assert (view.unread, view.set_aside) == (["signal ok (s)"], [])
        await node.cancel("r")
        await node.reaches("r", "cancelled")
