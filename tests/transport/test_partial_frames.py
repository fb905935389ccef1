"""A read that ends inside a frame is reported, so that a slow peer does not look silent."""

import asyncio

from raftoral.ids import NodeId
from raftoral.transport.addresses import split_address
from raftoral.transport.base import Local
from raftoral.transport.frame import Kind, encode, frame_of
from tests.transport.greetings import greeting
from tests.transport.sockets import tcp_transport
from tests.waiting import until_async


def test_only_incomplete_frames_are_reported():
    """On both kinds of connection."""

    async def test(transport, is_bulk):
        partial, frames = [], []
        transport.on_partial_frame = lambda *report: partial.append(report)
        transport.on_frame = lambda _sender, frame: frames.append(frame)
        reader, writer = await asyncio.open_connection(*split_address(transport.address))
        writer.write(greeting(2, is_bulk=is_bulk))
        await reader.read(1)
        data = encode(frame_of(Kind.SNAPSHOT, b"x" * 100))
        writer.write(data[:50])
        await until_async(lambda: bool(partial))
        assert not frames
        writer.write(data[50:])
        await until_async(lambda: bool(frames))
        assert partial == [(2, is_bulk)]
        writer.close()

    async def main():
        transport = tcp_transport(Local("c", NodeId(1), "n1"))
        await transport.start()
        try:
            await test(transport, False)
            await test(transport, True)
        finally:
            await transport.close()

    asyncio.run(main())
