"""Members send each other the values of an encrypted run only in encrypted form."""

import asyncio
from typing import Literal

import pytest

from raftoral import (
    Compute,
    ContinueAsNew,
    HistoryIsLong,
    ReceiveSignal,
    Registry,
    RunConflict,
    WorkflowFailed,
    activity,
    durable,
)
from raftoral.errors import (
    InvalidInput,
    LimitExceeded,
    NonDeterminismError,
    NotLeader,
    RaftoralError,
    Unavailable,
    to_fields,
)
from raftoral.runtime.base.long_requests import STILL_RUNNING
from raftoral.security.keys import create_ring
from tests.harness.runs.cluster_stage import ClusterStage

CARD = "4111-1111"


@activity("charge")
async def charge(card: str) -> None:
    """Fail with a message that quotes the argument."""
    raise WorkflowFailed("Declined", f"card {card} is declined")


@durable
def pay(card: str):
    """Wait between two attempts."""
    yield from Compute("charge", charge, card).retry(2, first="1h", longest="1h")


@pytest.mark.long
def test_the_steps_that_an_owner_reports_are_encrypted(tmp_path):
    """They quote the last error of each step."""
    create_ring(tmp_path / "keys.json")
    stage, calls = ClusterStage(1), {}

    async def main():
        registry = Registry(workflows=[pay], activities=[charge], lint=False)
        await stage.start(registry, encryption=tmp_path / "keys.json")
        await asyncio.sleep(5)
        await stage.node.start_run("pay", [CARD], id="r")
        await asyncio.sleep(1)
        member = next(each for each in stage.members if not each.owns_runs())
        call = member.engine.transport.call

        async def observe(node, method, *args):
            calls[method] = await call(node, method, *args)
            return calls[method]

        member.engine.transport.call, stage.node._with_engine = observe, member.ask
        for view in [await stage.node.show("r"), *await stage.node.list()]:
            assert CARD in view.standing[0].message

    assert stage.run(main()) == []
    assert {"run.show", "run.pending"} <= calls.keys()
    assert CARD not in repr(calls)


def _account(card):
    while not (yield from HistoryIsLong()):
        yield from ReceiveSignal("tick", int)
    return (yield from ContinueAsNew(card).on_newest())


@durable
def account(card: str):
    """Loop."""
    return (yield from _account(card))


@durable("account", version=2, since=2)
def account_2(card: Literal["visa"]):
    """Refuse the input of the first version."""
    return (yield from _account(card))


def _on_cluster(tmp_path, story, *, is_encrypted=True):
    create_ring(tmp_path / "keys.json")
    stage = ClusterStage(1)

    async def main():
        registry = Registry(workflows=[account, account_2], lint=False)
        await stage.start(registry, encryption=tmp_path / "keys.json" if is_encrypted else None)
        await asyncio.sleep(5)
        await story(stage)

    assert stage.run(main()) == []


@pytest.mark.long
@pytest.mark.parametrize("is_encrypted", [True, False])
def test_a_refused_move_quotes_values_only_to_the_callers_of_its_owner(tmp_path, is_encrypted):
    """Its peer method is plain, and a released method stays so. Other callers learn which node to ask."""

    async def story(stage):
        await stage.node.start_run("account", [CARD], id="r", version=1)
        await asyncio.sleep(1)
        owner = (await stage.node.show("r")).owner
        for member in stage.members:
            stage.node._with_engine = member.ask
            with pytest.raises(RunConflict, match="run r stays on version 1: ") as refusal:
                await stage.node.migrate("r", 2, as_new=True, dry_run=True)
            is_withheld = is_encrypted and member.engine.node != owner
            assert (CARD not in str(refusal.value)) == is_withheld
            assert (f"ask node {owner}" in str(refusal.value)) == is_withheld

    _on_cluster(tmp_path, story, is_encrypted=is_encrypted)


@pytest.mark.long
def test_a_new_method_is_encrypted_and_the_errors_of_a_plain_one_quote_nothing(tmp_path):
    """Such an error keeps its class, its explanation and whether it is temporary."""
    quoting = [
        InvalidInput("it does not fit").quoting(CARD),
        LimitExceeded("it is full").quoting(CARD).as_temporary(),
        RunConflict(CARD),
        WorkflowFailed("Declined", CARD, {"card": CARD}, traceback=CARD, where=CARD),
        NonDeterminismError("r", 1, CARD, CARD, CARD),
    ]
    inspected = [Unavailable(STILL_RUNNING), NotLeader(2), RunConflict("it ended").quoting("")]

    async def echo(value):
        return value

    async def fail(number):
        raise [*quoting, *inspected][number]

    async def story(stage):
        for member in stage.members:
            member.engine.services.routing.serve("test.echo", echo)
            member.engine.services.routing.serve_plain("test.fail", fail)
        caller, peer = (each.engine for each in stage.members[:2])
        call, wire = caller.transport.call, []

        async def observe(*arguments):
            wire.extend([arguments, response := await call(*arguments)])
            return response

        caller.transport.call = observe
        assert await caller.services.routing.call(peer.node, "test.echo", [CARD]) == CARD
        assert "test.echo" in repr(wire)
        assert CARD not in repr(wire)
        for number, error in enumerate([*quoting, *inspected]):
            with pytest.raises(RaftoralError) as raised:
                await caller.services.routing.call(peer.node, "test.fail", [number])
            assert CARD not in repr(to_fields(raised.value))
            kept = (raised.value.code, raised.value.explanation, raised.value.temporary)
            assert kept == (error.code, error.explanation, error.temporary)
            assert error in quoting or str(raised.value) == str(error)

    _on_cluster(tmp_path, story)
