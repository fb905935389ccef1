"""Who dials: a node in the clear serves its own user and root, and no other user of the machine."""

from __future__ import annotations

import asyncio
import os
import socket
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

import pytest

from raftoral.api.server import serve
from raftoral.ids import NodeId
from raftoral.transport import users
from raftoral.transport.addresses import split_address
from raftoral.transport.base import Local
from raftoral.transport.frame import Decoder, Kind, fields_of
from raftoral.transport.tcp import TcpTransport
from tests.api.fakes import FakeNode
from tests.transport.greetings import greeting
from tests.transport.sockets import WALL

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

NO_NODE = 65_534
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can dial as another user")
needs_linux = pytest.mark.skipif(not users.is_supported(), reason="this system names no user")


@asynccontextmanager
async def dialled(
    address: str, user: int = NO_NODE
) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    """Connect to ``address`` as another user of this machine."""
    os.seteuid(user)
    try:
        sock = socket.create_connection(split_address(address))
    finally:
        os.seteuid(0)
    reader, writer = await asyncio.open_connection(sock=sock)
    try:
        yield reader, writer
    finally:
        writer.close()


@needs_linux
@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
def test_the_kernel_says_who_is_at_the_other_end(host: str) -> None:
    """It names the user while the connection is there; a closed one is not taken for root's."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.create_server((host, 0), family=family) as listener:
        client = socket.create_connection(listener.getsockname()[:2])
        accepted, _ = listener.accept()
        with accepted:
            ends = accepted.getpeername(), accepted.getsockname()
            assert users.user_of(*ends) == os.geteuid()
            assert users.user_rejection(accepted) is None
            client.close()
            assert users.user_of(*ends) is None
            assert (
                users.user_rejection(accepted) == "the other end has closed the connection already"
            )


@as_root
@needs_linux
@pytest.mark.parametrize("insecure", [False, True])
def test_another_user_reads_no_runs_by_http(insecure: bool) -> None:
    """It needs a token, also where the user of the node needs none."""

    async def run() -> None:
        async with (
            serve(FakeNode(), port=0, insecure=insecure, trust="user") as url,
            dialled(url.removeprefix("http://")) as (reader, writer),
        ):
            writer.write(b"GET /v1/status HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n")
            answer = (await reader.read()).decode()
        assert answer.startswith("HTTP/1.1 401")

    asyncio.run(run())


@as_root
@needs_linux
@pytest.mark.parametrize("insecure", [False, True])
def test_another_user_is_no_peer(insecure: bool) -> None:
    """So it can neither join the cluster nor forge a message of a node."""

    async def run() -> None:
        transport = TcpTransport(
            Local("c", NodeId(1), "n1"),
            "127.0.0.1:0",
            wall=lambda: WALL,
            random_below=lambda _: 0,
            insecure=insecure,
        )
        await transport.start()
        try:
            async with dialled(transport.address) as (reader, writer):
                writer.write(greeting(2))
                decoder = Decoder()
                decoder.receive(await reader.read(4_096))
                frame = decoder.next_frame()
        finally:
            await transport.close()
        assert frame is not None
        if insecure:
            assert frame.kind is Kind.HELLO
        else:
            assert frame.kind is Kind.REFUSED
            assert f"user {NO_NODE} of this machine" in fields_of(frame, str)[0]

    asyncio.run(run())
