"""Collects what nodes store and send, for the tests of encryption."""

from __future__ import annotations

import asyncio
import socket
import time
from typing import TYPE_CHECKING, Any

from tests.storage.searching import contents

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    import pytest

    from raftoral import Node
    from raftoral.interface.views import RunView


async def until(node: Node, run: str, holds: Callable[[RunView], object]) -> RunView:
    """Return the view of a run once it meets a condition."""
    deadline = time.monotonic() + 20
    while not holds(view := await node.show(run)):
        assert time.monotonic() < deadline, view
        await asyncio.sleep(0.03)
    return view


def stored(folder: Path) -> bytes:
    """Return all files, and all that RocksDB holds, which compresses its files."""
    found = [contents(folder)]
    for current in folder.rglob("CURRENT"):
        from rocksdict import AccessType, Options, Rdict

        options = Options(raw_mode=True)
        database: Any = Rdict(str(current.parent), options, access_type=AccessType.read_only())
        pairs = [key + value for key, value in database.items()]
        database.close()
        assert pairs
        found += pairs
    return b"".join(found)


def tap(monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
    """Return a list that gets all that this process receives on sockets."""
    traffic: list[bytes] = []
    recv, recv_into = socket.socket.recv, socket.socket.recv_into

    def tapped(self: socket.socket, *args: Any) -> bytes:
        traffic.append(data := recv(self, *args))
        return data

    def tapped_into(self: socket.socket, buffer: Any, *args: Any) -> int:
        count = recv_into(self, buffer, *args)
        traffic.append(bytes(buffer[:count]))
        return count

    monkeypatch.setattr(socket.socket, "recv", tapped)
    monkeypatch.setattr(socket.socket, "recv_into", tapped_into)
    return traffic
