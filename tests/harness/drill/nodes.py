"""The processes of the drill, and the commands that its operator types."""

from __future__ import annotations

import asyncio
import os
import sys
from asyncio.subprocess import PIPE, STDOUT, Process
from pathlib import Path
from typing import TYPE_CHECKING

from tests.harness.bench.processes import free_port

if TYPE_CHECKING:
    from tests.harness.drill.ledger import Ledger

ROOT = Path(__file__).parents[3]


class DrillFailed(Exception):
    """The drill cannot continue."""


async def command(*words: object, check: bool = True) -> tuple[int, str]:
    """Run `raftoral` with these arguments; return its exit code and output."""
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "raftoral", *map(str, words), stdout=PIPE, stderr=STDOUT
    )
    try:
        output = (await process.communicate())[0].decode().strip()
    finally:
        if process.returncode is None:
            process.kill()
    code = await process.wait()
    if check and code:
        raise DrillFailed(f"raftoral {' '.join(map(str, words))} exits with {code}: {output}")
    return code, output


class NodeProcess:
    """One node with its addresses, data folder, key file and log."""

    def __init__(self, name: str, ledger: Ledger) -> None:
        self.name = name
        self.listen, self.http = f"127.0.0.1:{free_port()}", f"127.0.0.1:{free_port()}"
        self.url = f"http://{self.http}"
        self.data = ledger.path.with_name(name)
        self.keys, self.log = self.data.with_suffix(".keys"), self.data.with_suffix(".log")
        self._ledger = ledger
        self._settings = {
            "name": name,
            "data": self.data,
            "listen": self.listen,
            "http": self.http,
            "encryption": self.keys,
            "trust": "user",
        }
        if name.endswith(("2", "4")):  # The others have the default engine.
            self._settings["storage"] = "sqlite"
        self._process: Process | None = None

    async def start(self, **settings: object) -> None:
        """Start the process, with further settings from now on; return when the node serves."""
        self._settings |= settings
        environment = {k: v for k, v in os.environ.items() if not k.startswith("RAFTORAL_")}
        environment |= {f"RAFTORAL_{k.upper()}": str(v) for k, v in self._settings.items()}
        with self.log.open("ab") as log:
            self._process = await asyncio.create_subprocess_exec(
                *(sys.executable, "-c", "from tests.harness.drill.app import main; main()"),
                stdin=PIPE,
                stdout=PIPE,
                stderr=log,
                cwd=ROOT,
                env={**environment, "DRILL_LEDGER": str(self._ledger.path)},
            )
        await self._expect("ready")

    async def call(self, name: str, count: int) -> None:
        """Have the application make calls to its node; see `tests.harness.drill.app`."""
        self._process.stdin.write(f"{name} {count}\n".encode())
        await self._expect("done")

    async def _expect(self, word: str) -> None:
        if (await self._process.stdout.readline()).decode().strip() != word:
            raise self._failed(f"has ended before it was {word}")

    async def stop(self) -> None:
        """Stop the node with SIGTERM."""
        self._ledger.write("stopping", self._process.pid)
        self._process.terminate()
        await self.exited()

    async def exited(self) -> None:
        """Wait for a clean end."""
        code = await self._process.wait()
        self._ledger.write("exited", self._process.pid)
        if code:
            raise self._failed(f"exits with {code}")

    async def kill(self) -> None:
        """End the process if it runs."""
        if self._process is not None and self._process.returncode is None:
            self._process.kill()
            await self._process.wait()

    def _failed(self, what: str) -> DrillFailed:
        return DrillFailed(f"{self.name} {what}:\n{self.log.read_text()[-3_000:]}")
