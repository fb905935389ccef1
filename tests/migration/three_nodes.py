"""Starts the nodes of `three.tar.xz`. As a program, it dies at a step of the upgrade of their format."""

import asyncio
import os
import sys
from pathlib import Path

from raftoral import Node
from raftoral.machines.commands import UseFormat
from raftoral.runtime.cluster.releases import Releases
from tests.harness.bench.processes import free_port
from tests.migration import app

KILLED = 9

STEPS = {
    "all have confirmed": (Releases, "_serve_use", False),
    "one folder is locked": (Releases, "_serve_use", True),
    "all folders are locked": (UseFormat, "encode", False),
    "the format is committed": (Releases, "finish", True),
}
"""The method at which the process dies, and whether that has returned first."""


def nodes_in(folder):
    """Return the three nodes, unstarted. The one that lags comes first."""
    listen = {name: f"127.0.0.1:{free_port()}" for name in ("n3", "n2", "n1")}
    return [
        Node(app.registry, data=folder / name, listen=own, join=[*{*listen.values()} - {own}])
        for name, own in listen.items()
    ]


async def crash_at(step, folder):
    """Start all nodes, and end the process without any clean-up."""
    owner, name, has_returned = STEPS[step]
    method = getattr(owner, name)

    async def die_after(*args):
        await method(*args)
        os._exit(KILLED)

    setattr(owner, name, die_after if has_returned else lambda *_: os._exit(KILLED))
    await asyncio.gather(*(node.start() for node in nodes_in(folder)))


if __name__ == "__main__":
    asyncio.run(crash_at(sys.argv[1], Path(sys.argv[2])))
