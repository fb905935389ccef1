"""A connection between members opens only after a large frame has passed in both directions."""

import asyncio
import math
from contextlib import asynccontextmanager, suppress

import pytest

from raftoral.transport import connection, tcp
from raftoral.transport.addresses import split_address
from raftoral.transport.base import Local
from raftoral.transport.frame import Decoder, Kind, encode, frame_of
from raftoral.transport.handshake import OFFERS_PROOF, PROOF, UNPROVED, hello_frame
from raftoral.transport.tunnels.tunnel import load_scheme
from tests.transport.sockets import WALL
from tests.transport.transport import ONE, TUNNELS, TWO, on
from tests.waiting import until_async

each_sort = pytest.mark.parametrize("sort", ["tcp", *TUNNELS])


@pytest.fixture
def impatient(monkeypatch):
    """Shorten the wait for a proof, but not that for a HELLO."""
    prove = connection.Connection._prove_or_open

    def prove_quickly(self, *arguments):
        with monkeypatch.context() as patch:
            patch.setattr(connection, "HANDSHAKE_TIMEOUT_S", 0.05)
            prove(self, *arguments)

    monkeypatch.setattr(connection.Connection, "_prove_or_open", prove_quickly)
    monkeypatch.setattr(tcp, "REDIAL_FIRST_MS", 5)


@asynccontextmanager
async def relay(target, limits):
    """Yield an address that leads to ``target``. A connection passes ``limits`` bytes to it and back, then stalls."""
    writers = []

    async def pump(reader, writer, limit):
        with suppress(ConnectionError):
            while data := await reader.read(65_536):
                writer.write(data[: max(0, min(limit, len(data)))])
                limit -= len(data)

    async def serve(reader, writer):
        far_reader, far_writer = await asyncio.open_connection(*split_address(target))
        writers.extend((writer, far_writer))
        await asyncio.gather(*map(pump, (reader, far_reader), (far_writer, writer), [*limits]))

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    try:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
    finally:
        for each in (server, *writers):
            each.close()


@pytest.mark.long
@pytest.mark.usefixtures("impatient")
@each_sort
@pytest.mark.parametrize("limits", [(2_000, math.inf), (math.inf, 2_000)], ids=["out", "back"])
def test_a_link_that_passes_only_the_greeting_is_no_sign_of_life(sort, limits):
    """Neither end hears of the other, and the reason names the MTU. They connect once the link works."""

    async def test(cluster):
        one, two, heard, current = await cluster.add(1), await cluster.add(2), [], [*limits]
        for each in (one, two):
            each.transport.on_partial_frame = lambda *report: heard.append(report)
        async with relay(one.transport.address, current) as address:
            two.transport.set_peers({ONE: address if sort == "tcp" else f"{sort}://{address}"})
            await until_async(lambda: UNPROVED in two.transport.refusals.get(ONE, ""))
            assert one.ups == two.ups == heard == []
            current[:] = math.inf, math.inf
            await until_async(lambda: bool(one.transport.connected() and two.transport.connected()))

    on(sort, test)


@pytest.mark.long
def test_a_failed_snapshot_connection_is_remembered_until_one_opens():
    """The main connection works, since the other node has dialled it."""

    async def test(cluster):
        one, two, gone = await cluster.add(1), await cluster.add(2), await cluster.add(3)
        shut = gone.transport.address
        await gone.transport.close()
        two.transport.set_peers({ONE: one.transport.address})
        await until_async(lambda: bool(one.ups))
        one.transport.set_peers({TWO: shut})
        one.transport.set_bulk([TWO])
        await until_async(lambda: shut in one.transport.bulk_failures.get(TWO, ""))
        one.transport.set_peers({TWO: two.transport.address})
        await until_async(lambda: one.transport.bulk(TWO) is not None)
        assert one.transport.bulk_failures == {}

    on("tcp", test)


async def next_frame(reader, decoder):
    """Return the next frame of a plain connection."""
    while (frame := decoder.next_frame()) is None:
        decoder.receive(await reader.read(65_536))
    return frame


@pytest.mark.parametrize("scheme", TUNNELS)
def test_a_burst_may_arrive_together_with_the_end_of_the_proof(scheme):
    """The dialling end can open first. Its frames do not count towards a tunnel's limit for handshakes."""

    async def test(cluster):
        one = await cluster.add(1)
        reader, writer = await asyncio.open_connection(*split_address(one.transport.address))
        carrier, decoder = load_scheme(scheme).carrier(f"{scheme}://127.0.0.1:1"), Decoder()
        hello = hello_frame(Local("c", TWO, "n2"), WALL)._replace(group=OFFERS_PROOF)
        carrier.pending += encode(hello) + encode(PROOF)
        while (frame := decoder.next_frame()) is None or frame.kind is not Kind.PROVED:
            if frame is None:
                writer.write(carrier.outgoing())
                decoder.receive(carrier.receive(await reader.read(65_536)))
        burst = frame_of(Kind.BEAT, bytes(100_000))
        carrier.pending += encode(frame_of(Kind.PROVED, WALL)) + encode(burst)
        writer.write(carrier.outgoing())
        await until_async(lambda: one.frames == [(TWO, burst)])
        writer.close()

    on(scheme, test)
