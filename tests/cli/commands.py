"""Running commands in this process against a fake node."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import threading
from typing import TYPE_CHECKING

import pytest

from raftoral.api.server import serve
from tests.api.fakes import FakeNode

if TYPE_CHECKING:
    from collections.abc import Iterator


class Served:
    """A fake node behind a real socket, on a loop in a thread of its own."""

    def __init__(self) -> None:
        self.node = FakeNode()
        self.url = ""
        self._up = threading.Event()
        self._loop = asyncio.new_event_loop()
        self._end = asyncio.Event()
        self._thread = threading.Thread(target=self._loop.run_until_complete, args=(self._run(),))

    async def _run(self) -> None:
        async with serve(self.node, port=0, trust="user") as self.url:
            self._up.set()
            await self._end.wait()

    def __enter__(self) -> Served:
        self._thread.start()
        assert self._up.wait(10)
        return self

    def __exit__(self, *_: object) -> None:
        self._loop.call_soon_threadsafe(self._end.set)
        self._thread.join(10)
        self._loop.close()


@pytest.fixture
def served(monkeypatch: pytest.MonkeyPatch) -> Iterator[Served]:
    """A node that every command finds through RAFTORAL_NODE."""
    with Served() as served:
        monkeypatch.setenv("RAFTORAL_NODE", served.url)
        yield served


def raftoral(*args: str, stdin: str = "", **env: str) -> subprocess.CompletedProcess[str]:
    """Run the command line as its own process, in a pipe."""
    return subprocess.run(
        [sys.executable, "-m", "raftoral", *args],
        input=stdin,
        capture_output=True,
        text=True,
        timeout=60,
        env={**os.environ, **env},
        check=False,
    )
