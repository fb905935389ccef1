"""Which version the runs of a function take, also while nodes have different releases."""

import asyncio

import pytest

from raftoral import InvalidInput, Unavailable
from raftoral.transactions.outbox import start_message
from tests.harness.runs.cluster_stage import ClusterStage
from tests.runtime.definitions.releases import MARK, Project

BODY = "yield from ReceiveSignal('go')\nreturn run_version()"
BOTH = "version=2, since=1"
PARENT = """
    @durable
    def parent():
        return (yield from CallWorkflow("child", flow))
"""


@pytest.fixture
def app(tmp_path):
    """A project on one node."""
    return Project(tmp_path)


@pytest.mark.long
def test_a_function_means_its_name_and_at_pins_a_version(app):
    """So starts, signals with start, children, schedules and the outbox follow a rollback."""

    async def versions(code, prefix):
        node = app.node
        await node.start(code, id=f"{prefix}-start")
        await node.signal(f"{prefix}-signal", "go", start=code)
        await node.put_schedule(prefix, code, when="0 3 1 1 *")
        await node.trigger_schedule(prefix)
        await asyncio.sleep(2)
        return [run.version for run in await node.list() if run.id.startswith(prefix)]

    @app.play
    async def _():
        await app.release(BODY, more=PARENT)
        flow = (await app.release(BODY, BOTH, more=PARENT)).flow
        assert await versions(flow, "a") == [2] * 3
        assert await versions(flow.at(1), "b") == [1] * 3
        await app.node.set_version("flow", 1, "active")
        assert await versions(flow, "c") == [1] * 3
        assert await versions(flow.at(2), "d") == [2] * 3
        await app.start("parent")
        assert (await app.go("r/0/child")).result == 1
        assert [start_message(each, None, "x").version for each in (flow, flow.at(2))] == [None, 2]
        await app.node.set_version("flow", 2, "active", percent=50)
        assert {(await app.start(flow, id=f"e{n}")).version for n in range(8)} == {1, 2}


@pytest.mark.long
def test_the_previous_release_starts_its_own_version_and_fails_no_newer_run(app):
    """Runs of the newer version, or with its parameter, wait for their code. So does a start with that parameter."""

    @app.play
    async def _():
        first = await app.release(BODY)
        await app.start(id="old")
        second = await app.release(BODY, BOTH, "fee: int = 5")
        await app.start(id="newer")
        await app.start(second.flow.at(1), 7, id="parameter")
        await app.release(first)
        assert [(await app.go(id)).status for id in ("newer", "parameter")] == ["parked"] * 2
        assert (await app.start()).version == 1
        with pytest.raises(Unavailable, match="parameter of flow version 2"):
            await app.node.start("flow", fee=7)
        with pytest.raises(InvalidInput, match="tip"):
            await app.node.start("flow", tip=7)
        await app.release(second)
        assert [(await app.view(id)).result for id in ("newer", "parameter")] == [2, 1]
        assert (await app.go("old")).result == 1


def test_a_higher_version_in_rwf_takes_the_new_runs(app):
    """Every node has its code."""

    @app.play
    async def _():
        flow = (await app.release(BODY)).flow
        await app.node.deploy("workflow flow version 2 () { sleep 1h }")
        assert (await app.start(flow)).version == 2


@pytest.mark.long
def test_a_schedule_with_a_new_parameter_waits_for_the_code_that_has_it(app):
    """Its start, like that of a child, may be prepared by a node of the previous release."""

    @app.play
    async def _():
        first = await app.release(BODY)
        second = await app.release(BODY, BOTH, "fee: int = 5")
        await app.node.put_schedule("s", second.flow, {"fee": 7}, when="every 20s")
        await app.release(first)
        await asyncio.sleep(21)
        await app.release(second)
        assert [(run.version, run.status) for run in await app.node.list()] == [(2, "running")]


@pytest.mark.long
def test_a_run_keeps_its_version_until_it_migrates_or_continues_on_the_newest(app):
    """``on_newest`` can be added to live runs, and only a run before the ``if`` can migrate."""
    loop = "yield from ReceiveSignal('go')\n{}\nyield from ReceiveSignal('go')\nyield from ContinueAsNew()"
    edited = loop.format("if run_version() >= 2: yield from Compute('sms', 'send', 'sms')")

    @app.play
    async def _():
        await app.release(loop.format(""))
        await app.start()
        await app.start(id="early")
        await app.release(edited, BOTH)
        await app.go()
        assert ((await app.go()).version, app.calls) == (1, [])
        await app.node.migrate("early", 2)
        assert ((await app.go("early")).version, app.calls) == (2, ["send sms"])
        await app.go()
        await app.release(edited + ".on_newest()", BOTH)
        assert (await app.go()).version == 2


@pytest.mark.long
def test_nodes_of_two_releases_share_their_runs(tmp_path):
    """A run uses its owner's arguments, and a node that cannot bind its input hands it over."""
    app = Project(tmp_path, ClusterStage(1))
    old = "yield from ReceiveSignal('go')\nreturn (yield from Compute('a', 'send', 'old'))"
    new = app.write(old.replace("'old')", f"text){MARK}"), BOTH, "text: str = 'new'")

    @app.play
    async def _():
        await app.release(old)
        await app.release(new)  # On one of the three nodes.
        for n in range(12):
            await app.node.start(new.flow, id=f"any{n}")
            await app.node.start(new.flow.at(1), "given", id=f"given{n}")
        assert {(await app.go(f"any{n}")).result for n in range(12)} == {"old", "new"}
        assert {(await app.go(f"given{n}")).result for n in range(12)} == {"given"}
        assert len(app.calls) == 24
