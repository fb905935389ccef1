"""A real node as the place of a story: its thread, sockets, RocksDB, the wall clock, and worker processes.

Plain activities of the service ``work`` run in worker processes, and reach the services over a Unix socket. The
other plain activities run in the node's threads.
"""

from __future__ import annotations

import asyncio
import os
import tempfile
import threading
import time
from contextlib import suppress
from multiprocessing.connection import Client, Listener
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

from raftoral import Node, NodeStopped, Unavailable, activity, current_attempt, remember
from raftoral.replay.activity.context import attempt_context
from tests.harness.bench.processes import free_port
from tests.harness.runs.player import Player
from tests.harness.runs.services import Services
from tests.storage.searching import contents

SOCKET = "RAFTORAL_TEST_SERVICES"
"""The environment variable that tells workers where the services listen."""


@activity("service.work_plain", process=True, retry=True)
def work_in_process(options: Any, booking: Any = None) -> Any:
    """Run the service ``work`` in a worker process. The test's process records the call while it is connected."""

    def send(step):
        attempt = current_attempt()
        fields = ("run_id", "generation", "path", "idempotency_key", "attempt", "labels")
        line.send((step, {name: getattr(attempt, name) for name in fields}, options))
        if isinstance(response := line.recv(), Exception):
            raise response
        return response

    def part() -> str:
        call.speak("part")
        return send("part")

    assert booking is None
    with Client(os.environ[SOCKET]) as line:
        call = send("start")
        call.speak("start")
        if "part" in options:
            remember(call.part, part)
        if options.get("beats"):
            current_attempt().heartbeat(call.number)
        time.sleep(call.seconds)
        call.speak("end")
        return send("respond")


class _Services(Services):
    def activities(self):
        others = [each for each in super().activities() if each.name != work_in_process.name]
        return [*others, work_in_process]

    def serve(self, line):
        """Record one call of a worker. It ends when the worker disconnects or is killed."""

        def receive():
            step, attempt, options = line.recv()
            attempt_context.set(SimpleNamespace(**attempt, is_detached=lambda: False))
            return step, options

        with line, suppress(EOFError, OSError), self.calling("work", receive()[1]) as call:
            line.send(call)
            while receive()[0] == "part":
                line.send(self._part(call))
            try:
                response = self.respond(call)
            except Exception as error:
                response = error
            line.send(response)


class RealStage:
    """A `stage.Stage` with one real node. It stops only gracefully: a crash would take the test along."""

    slack_ms = 2000
    block = staticmethod(time.sleep)

    def __init__(self):
        self.node = None
        self.serve = None
        """Handles the connection of a worker, in a thread of its own."""

    def run(self, main):
        """Run ``main``, then stop the node and delete its data. Return the errors that escaped to the loop."""
        escaped = []

        def note(_loop, context):
            if not isinstance(context.get("exception"), NodeStopped | Unavailable | None):
                escaped.append(f"{context['message']}: {context['exception']!r}")

        async def to_end():
            asyncio.get_running_loop().set_exception_handler(note)
            try:
                await main
            finally:
                if self.node is not None:
                    await self.node.stop()

        with (
            tempfile.TemporaryDirectory() as folder,
            Listener(address := f"{folder}/services", backlog=64) as listener,
            mock.patch.dict(os.environ, {SOCKET: address}),
        ):
            self._data, self._is_over = Path(folder, "data"), False
            accepting = threading.Thread(target=self._accept, args=[listener])
            accepting.start()
            try:
                asyncio.run(to_end())
            finally:
                self._is_over = True
                Client(address).close()
                accepting.join()
        return escaped

    def _accept(self, listener):
        while (line := listener.accept()) and not self._is_over:
            threading.Thread(target=self.serve, args=[line], daemon=True).start()
        line.close()

    def now(self):
        """Return the wall time in milliseconds."""
        return time.time_ns() // 1_000_000

    async def start(self, registry, **settings):
        """Start a node on the data folder."""
        listen = f"127.0.0.1:{free_port()}"
        self.node = Node(registry, data=self._data, listen=listen, groups=2, **settings)
        await self.node.start()

    async def stop(self, *, crash):
        """Stop the node."""
        assert not crash
        await self.node.stop()

    def stored(self):
        """Return the bytes in the data folder."""
        return contents(self._data)


class RealPlayer(Player):
    """A player whose services also take calls from worker processes."""

    services_class = _Services

    def __init__(self, story, stage):
        super().__init__(story, stage)
        stage.serve = self.services.serve
