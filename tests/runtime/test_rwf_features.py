"""What a node does with the approvals, the topics and the retention of `.rwf` workflows."""

import asyncio
from dataclasses import dataclass

import pytest

from raftoral import Registry, Topic, activity
from raftoral.console.actions import decisions
from raftoral.errors import CallbackOver, DefinitionRefused, Unavailable
from raftoral.lang.calls import Caller, calls_of
from raftoral.registry.child_calls import python_findings
from raftoral.runtime.base.routing import Routing
from tests.runtime.virtual_node import compiled, virtual_node
from tests.virtual import VirtualLoop

REVIEW = """
enum Verdict { Approve Reject(why: string) }
activity mail.send() timeout 1h idempotent
workflow review version 1 () -> Verdict? retention 2m id_retention 1d {
  signal stop()
  approval fire: Verdict about {fee: 5EUR}
  compute mail.send()
  race { on fire as verdict { return verdict } on stop { return none } }
}
"""
INVOICE = """
workflow invoice version 1 () -> string {
  signal paid(status: string)
  subscribe paid("k")
  await paid as payment
  return payment.status
}
"""


@dataclass
class Payment:
    """An event with more fields than its subscriber reads."""

    status: str
    method: str = "card"


@dataclass
class Renamed:
    """The same after a release that breaks the subscriber."""

    state: str


@activity("mail.send", idempotent=True)
async def send():
    await asyncio.sleep(60)


def on_node(story):
    """Run a story with a node that has both workflows."""

    async def play():
        registry = Registry(workflows=[Topic("paid", Payment)], activities=[send])
        async with virtual_node(registry) as node:
            await node.deploy(REVIEW + INVOICE)
            await story(node)

    asyncio.run(play(), loop_factory=VirtualLoop)


async def opened(node):
    await node.start_run("review", {}, id="r")
    await asyncio.sleep(1)
    (listed,) = await node.approvals()
    return await node.approval(listed.id)


def test_an_approval_has_a_form_for_each_case_and_its_run_its_own_retention():
    async def story(node):
        approval = await opened(node)
        plain, reject = decisions(approval)
        assert [each.choices for each in plain.fields] == [(('"Approve"', "Approve"),)]
        assert reject.body == {"id": approval.id, "decision": ["Reject", {}]}
        assert [(each.name, each.label) for each in reject.fields] == [("decision.1.why", "why")]
        await node.decide(approval.id, ["Reject", {"why": "no exit"}])
        await node.reaches("r", "completed", 70)
        assert (await node.show("r")).result == ["Reject", {"why": "no exit"}]
        await asyncio.sleep(600)
        assert not await node.list()

    on_node(story)


def test_a_decision_does_not_pass_an_earlier_signal_of_its_race():
    async def story(node):
        approval = await opened(node)
        await node.signal("r", "stop", {})
        with pytest.raises((Unavailable, CallbackOver)):
            await node.decide(approval.id, "Approve")
        await node.reaches("r", "completed", 70)
        assert (await node.show("r")).result is None

    on_node(story)


def test_a_bug_leaves_an_approval_in_the_inbox():
    async def story(node):
        await node.deploy(
            'workflow bug version 1 (n: int) { approval ok: bool about n log "{1 // n}" await ok }'
        )
        await node.start_run("bug", {"n": 0}, id="b")
        await node.reaches("b", "parked")
        await asyncio.sleep(5)
        assert len(await node.approvals()) == 1

    on_node(story)


def test_a_subscriber_reads_only_the_fields_that_it_declares():
    async def story(node):
        await node.start_run("invoice", {}, id="i")
        await node.publish("paid", "k", {"status": "ok"})
        await node.reaches("i", "completed")
        assert (await node.show("i")).result == "ok"

    on_node(story)


@pytest.mark.parametrize(("kind", "is_found"), [(Payment, False), (Renamed, True)])
def test_a_release_is_compared_with_the_subscribers(kind, is_found):
    (code,) = compiled(INVOICE)
    caller = Caller(code.name, code.version, calls_of(code.ir, code.source))
    found = [*python_findings([caller], Registry(workflows=[Topic("paid", kind)]), ())]
    assert bool(found) == is_found


def test_an_approval_is_not_deployed_before_the_upgrade_is_finished(monkeypatch):
    async def story(node):
        monkeypatch.setattr(Routing, "supports", lambda _, name: name != "rwf_approvals")
        with pytest.raises(DefinitionRefused, match=r"uses `approval`.*upgrade --finish"):
            await node.deploy(REVIEW.replace("version 1", "version 2"))

    on_node(story)
