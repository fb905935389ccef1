"""A burst of connections leaves file descriptors for the database."""

import asyncio
import socket
from contextlib import ExitStack

import pytest

from raftoral.transport import descriptors
from tests.waiting import until_async

BURST = 120


@pytest.mark.parametrize("files", [128, 256, 1_024])
def test_refused_connections_stay_a_small_part_of_the_limit(monkeypatch, files):
    """They are open from asyncio's accept until some iterations after the refusal."""
    monkeypatch.setattr(descriptors, "open_files_max", lambda: files)
    accepted, peaks = [], []

    class Listener(socket.socket):
        def accept(self):
            connection, address = super().accept()
            accepted.append(connection)
            peaks.append(sum(each.fileno() >= 0 for each in accepted))
            return connection, address

    class Refusing(asyncio.Protocol):
        def connection_made(self, transport):
            transport.close()

    async def main():
        listener, loop = Listener(), asyncio.get_running_loop()
        listener.bind(("127.0.0.1", 0))
        server = await loop.create_server(
            Refusing, sock=listener, backlog=descriptors.accept_batch()
        )
        listener.listen(BURST)
        async with server:
            with ExitStack() as clients:
                for _ in range(BURST):
                    clients.enter_context(socket.create_connection(listener.getsockname()))
                await until_async(lambda: sum(each.fileno() < 0 for each in accepted) == BURST)

    asyncio.run(main())
    assert max(peaks) <= files // 16
