"""A codec that fails for one value, on three simulated nodes."""

import asyncio

import pytest

from raftoral import CallWorkflow, Compute, Flow, Registry, activity, durable
from raftoral.interface.operations.runs import Show
from raftoral.runtime.handlers import Handlers
from raftoral.security.keys import KeyRing, create_ring
from tests.harness.runs.cluster_stage import ClusterStage

pytestmark = pytest.mark.long


@activity("shout")
async def shout(text: str) -> str:
    """Return a string in upper case."""
    return text.upper()


@durable
def child(text: str) -> Flow[str]:
    """Call one activity."""
    return (yield from Compute("shout", shout, text))


@durable
def parent(text: str) -> Flow[str]:
    """Call a child with an input that differs from its own."""
    return (yield from CallWorkflow("kid", child, text.upper()))


class Offloading(KeyRing):
    """A codec whose object store has an outage for the values that contain ``BAD``, in the method ``broken``."""

    def __init__(self, folder, broken, outage):
        create_ring(folder / "keys.json")
        super().__init__(folder / "keys.json")
        self.broken, self.outage = broken, outage

    async def checked(self, method, plain):
        """Return the value, unless the outage affects it."""
        if method == self.broken and b"BAD" in plain:
            await asyncio.sleep(60 * (self.outage == "hangs"))
            raise OSError("the object store is not available")
        return plain

    async def encode(self, data):
        """Encrypt a value."""
        return await super().encode(await self.checked("encode", data))

    async def decode(self, data):
        """Decrypt a value."""
        return await self.checked("decode", await super().decode(data))


def on_cluster(test, codec):
    """Run ``test(stage, node)`` on a new cluster."""
    stage = ClusterStage(1)

    async def main():
        await stage.start(Registry(workflows=[parent, child], activities=[shout]), encryption=codec)
        await test(stage, stage.node)

    assert stage.run(main()) == []


@pytest.mark.release
@pytest.mark.parametrize("outage", ["raises", "hangs"])
def test_a_start_that_cannot_be_decrypted_delays_no_other(tmp_path, outage):
    """Children and scheduled runs start on time, and the affected ones once the codec can read their input."""
    codec = Offloading(tmp_path, "decode", outage)

    async def test(_stage, node):
        codec.broken = ""
        for name in ("BAD", *"abcdef"):
            await node.put_schedule(name, child, {"text": name}, when="* * * * *")
        codec.broken = "decode"
        stuck = await node.start(parent, "bad")
        for _ in range(50):
            await asyncio.sleep(3)
            assert await node.run(parent, "good", timeout=1) == "GOOD"
        done = [each.id for each in await node.list(name="child", status="completed", limit=999)]
        assert {each.partition("@")[0] for each in done if "@" in each} == {*"abcdef"}
        codec.broken = ""
        assert await stuck.result(60) == "BAD"
        await asyncio.sleep(60)
        assert any(each.id.startswith("BAD@") for each in await node.list(limit=999))

    on_cluster(test, codec)


def test_every_node_shows_why_the_owner_cannot_store_a_result(tmp_path):
    """Only the owner's codec has failed, and the reason is gone once it works."""
    codec = Offloading(tmp_path, "encode", "raises")

    async def test(stage, node):
        run = await node.start(child, "bad", id="r")
        await asyncio.sleep(3)
        for member in stage.members:
            view = await member.ask(lambda engine: Handlers(engine).call(Show("r")))
            assert view.reason == "the codec raised OSError; try again"
        for _ in range(10):
            assert "OSError" in (await node.attention()).causes[0].message
        codec.broken = ""
        assert await run.result(5) == "BAD"
        assert (await node.show("r")).reason == ""

    on_cluster(test, codec)
