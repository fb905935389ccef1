"""Application code that takes virtual time, under a watchdog that checks as that time passes."""

import asyncio
import threading
from contextlib import asynccontextmanager, contextmanager
from math import inf
from unittest.mock import patch

from raftoral import Registry
from raftoral.runtime.execution.replays.watchdog import StepTooLong, Watchdog
from tests.runtime.virtual_node import virtual_node

LIMIT_S = 0.4


class VirtualWatchdog(Watchdog):
    """A watchdog without a thread. `compute` calls it."""

    current = None

    def __init__(self):
        super().__init__(LIMIT_S)
        self.loop = (
            asyncio.get_running_loop()
        )  # raftoral: allow RPY13 because only its clock is used
        self.cpu_s = 0.0
        self.on_loop = []
        """For how long each aborted call has held the loop."""
        self.in_jobs = []
        self.seconds = iter(())
        """How long the next calls of `compute` take. The calls after those never end."""
        self.cpu_share = 1.0
        self.is_in_job = False

    @contextmanager
    def limited_to(self, limit_s):
        """Note that a job is running."""
        with super().limited_to(limit_s), patch.object(self, "is_in_job", new=True):
            yield

    def start(self):
        """Watch the calling thread."""
        VirtualWatchdog.current = self
        self._watched, self._cpu_time = threading.get_ident(), lambda: self.cpu_s


def compute():
    """Take the watchdog's next ``seconds``. A job leaves the loop's clock alone, apart from one limit."""
    watchdog = VirtualWatchdog.current
    seconds, used, is_job = next(watchdog.seconds, inf), 0.0, watchdog.is_in_job
    try:
        while used < seconds:
            used += watchdog.interval_s
            watchdog.cpu_s += watchdog.interval_s * watchdog.cpu_share
            if not is_job or used < LIMIT_S:
                watchdog.loop._now += watchdog.interval_s
            assert watchdog.check(), "nothing watches this code"
    except StepTooLong:
        (watchdog.in_jobs if is_job else watchdog.on_loop).append(round(used, 2))
        raise


@asynccontextmanager
async def watched_node(*workflows, **settings):
    """Yield a virtual node and its watchdog."""
    watchdog = VirtualWatchdog()
    async with virtual_node(Registry(workflows=workflows), watchdog=watchdog, **settings) as node:
        yield node, watchdog
