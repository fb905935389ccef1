"""Nodes and workers of releases before 2.0 are refused, with advice."""

import asyncio

import pytest

from raftoral import InvalidInput, UsageError
from raftoral.formats import NEWEST
from raftoral.runtime.cluster.releases import Releases
from raftoral.runtime.execution.remote.protocol import Open
from raftoral.transport.addresses import split_address
from raftoral.transport.base import Local
from raftoral.transport.frame import Decoder, Kind, encode
from raftoral.transport.handshake import TOO_OLD, hello_frame
from tests.runtime.remote.reports import ByHand
from tests.runtime.remote.rig import app, cluster, in_virtual_time
from tests.transport.sockets import WALL
from tests.transport.transport import TWO, on
from tests.waiting import until_async

HELLO_WITHOUT_PROOF = encode(hello_frame(Local("c", TWO, "n2"), WALL))


def test_a_member_that_dials_without_a_proof_is_told_why_it_is_refused():
    """It gets no frame but the refusal, and never counts as connected."""

    async def test(nodes):
        one, decoder = await nodes.add(1), Decoder()
        reader, writer = await asyncio.open_connection(*split_address(one.transport.address))
        writer.write(HELLO_WITHOUT_PROOF)
        decoder.receive(response := await reader.read())
        writer.close()
        assert [each.kind for each in iter(decoder.next_frame, None)] == [Kind.REFUSED]
        assert TOO_OLD.encode() in response
        assert one.ups == []

    on("tcp", test)


def test_a_member_that_responds_without_a_proof_is_refused():
    """The dialling node keeps the reason, for its status."""

    async def test(nodes):
        async def respond(reader, writer):
            writer.write(HELLO_WITHOUT_PROOF)
            await reader.read()
            writer.close()

        one = await nodes.add(1)
        server = await asyncio.start_server(respond, "127.0.0.1", 0)
        one.transport.set_peers({TWO: f"127.0.0.1:{server.sockets[0].getsockname()[1]}"})
        await until_async(lambda: TOO_OLD in one.transport.refusals.get(TWO, ""))
        server.close()
        assert one.ups == []

    on("tcp", test)


@pytest.fixture
def releases(monkeypatch):
    """Return what each node reports in place of its release, by its id."""
    reported, serve = {}, Releases._serve_release

    async def tell(self):
        return reported.get(self._routing.node) or await serve(self)

    monkeypatch.setattr(Releases, "_serve_release", tell)
    return reported


@in_virtual_time
async def test_a_node_does_not_restart_beside_release_1_2(tmp_path, releases):
    """It names that node. The running nodes go on, and it starts once that one has 2.0."""
    async with cluster(tmp_path, nodes=3) as site:
        await site.stop(2)
        releases[2] = ["1.2.0", NEWEST]
        with pytest.raises(UsageError, match=r"node 2 \(pod-1\) runs release 1\.2\.0.*Stop all"):
            await site.add(2, registry=app())
        await site.stop(2)
        await asyncio.sleep(10)
        assert await site.client.run("series", []) == []
        releases[2] = ["2.0.0", NEWEST]
        await site.add(2, registry=app())


@pytest.mark.parametrize("joiners", [[1], [1, 2]])
@in_virtual_time
async def test_nodes_that_a_majority_needs_wait_beside_release_1_2(
    tmp_path, releases, caplog, joiners
):
    """They are voters by then, so the cluster would stop with them."""
    async with cluster(tmp_path, nodes=1) as site:
        releases[1] = ["1.2.0", NEWEST]
        joining = asyncio.gather(*(site.add(each, registry=app()) for each in joiners))
        await asyncio.sleep(20)
        assert not joining.done()
        assert "node 1 (pod-0) runs release 1.2.0" in caplog.text
        assert await site.client.run("series", []) == []
        releases[1] = ["2.0.0", NEWEST]
        await joining


@pytest.mark.parametrize("end", ["", "+labels", "+large+labels"])
@in_virtual_time
async def test_a_worker_with_an_old_nonce_gets_no_session(tmp_path, end):
    """The end of the nonce says what a worker reads."""
    async with cluster(tmp_path) as site:
        hand = ByHand(site)
        with pytest.raises(InvalidInput, match=r"a release before 2\.0; upgrade it"):
            await hand.send("open", Open(f"n{end}", "w", [hand.offer], (1, 1)))
        assert site.sessions() == []
