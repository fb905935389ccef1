"""A simulated worker: the real taker on its own event loop, with a function in the place of HTTP."""

from __future__ import annotations

import asyncio

from raftoral.runtime.base.stop_wait import StopWait
from raftoral.runtime.execution.activities.attempts import Attempts
from raftoral.runtime.execution.remote.enrolment import Enrolment
from raftoral.runtime.execution.remote.taker import Taker
from tests.harness.sim.clock import ProcessClock


class SimWorker:
    """One process of a worker. ``call(worker, owner, kind, data, wait_s)`` sends a request to any node."""

    def __init__(self, loop, registry, call, unique, *, slots, on_error, threads=None):
        self.loop, self.slots, self.threads = loop, slots, threads
        self.name = f"worker-{unique()}"
        self.taker = self.enrolment = None

        async def main():
            attempts = Attempts(registry, loop, slots)
            attempts.boottime = ProcessClock(loop, 0).boottime
            if threads is not None:
                threads.serve(attempts)
            self.taker = Taker(
                registry,
                attempts,
                lambda *request: call(self, *request),
                unique,
                name=self.name,
                slots=slots,
            )
            self.enrolment = Enrolment(self.taker, registry.queues.values())
            try:
                await self.enrolment.run()
            except Exception as error:
                on_error(error)

        self._main = loop.create_task(main())

    def kill(self):
        """End the process now."""
        self.loop.die()
        if self.threads is not None:
            self.threads.close()

    def stop(self, grace_s):
        """Drain, as after SIGTERM, and then end the process."""

        async def drain():
            await self.taker.drain(StopWait(grace_s))
            await asyncio.sleep(0)
            self.kill()

        self._stopping = self.loop.create_task(drain())
