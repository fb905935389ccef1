"""An API server on a socket, with a client."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, TypeVar

from raftoral.api.server import serve
from raftoral.client.clients import Client

if TYPE_CHECKING:
    from collections.abc import Callable

    from tests.api.fakes import FakeNode

T = TypeVar("T")


def with_client(node: FakeNode, use: Callable[[Client], T]) -> T:
    """Serve ``node`` on a free port and use a client of it in another thread."""

    async def served() -> T:
        async with serve(node, port=0, trust="user") as url:
            with Client(url, patience=0.5) as client:
                return await asyncio.to_thread(use, client)

    return asyncio.run(served())
