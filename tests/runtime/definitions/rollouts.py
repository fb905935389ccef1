"""Releases of one workflow ``flow`` whose model changes, on nodes in virtual time."""

import asyncio
import itertools
from textwrap import dedent, indent

from raftoral import current_attempt
from raftoral.registry.apps import load_app
from tests.runtime.definitions.editing import Hotel

SOURCE = """
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any
from raftoral import (Callback, CallWorkflow, Checkpoint, Compute, ContinueAsNew, Flow, ForEach, HistoryIsLong, Now,
    Parallel, Queue, Race, ReceiveSignal, Registry, RunRef, Saga, Sleep, StartWorkflow, Update, WorkflowFailed,
    SleepUntil, activity, run_version, durable)
from tests.runtime.definitions.rollouts import Shop

@dataclass
class Order:
    id: int
    {field}

@activity("work", raises=["No"], retry=True)
async def work(name: str, order: Any = None) -> None:
    await Shop.current.attempt(name, order)

@durable
def child(order: Order) -> Flow[Order]:
    yield from Compute("child", work, "child", order)
    return (yield from Update("swap", Order, lambda other: order))

@durable(version={version})
def flow(order: Order) -> Flow[Any]:
{body}

registry = Registry(workflows=[flow, child], activities=[work], queues=[Queue("q", concurrency=1)])
"""
NOTE = 'note: str = ""'
GO = 'yield from ReceiveSignal("go")\n'
_numbers = itertools.count()


class Shop(Hotel):
    """Nodes, and what their activity has seen. It raises the entry of ``errors`` for its first argument."""

    current = None

    def __init__(self, folder, **settings):
        super().__init__(folder, groups=1, **settings)
        self.calls, self.errors, Shop.current = [], {}, self

    async def attempt(self, name, order):
        """Record an attempt. That of ``slow`` takes 20 seconds."""
        self.calls.append((name, getattr(order, "note", None), current_attempt().idempotency_key))
        await asyncio.sleep(20 * (name == "slow"))
        if name in self.errors:
            raise self.errors[name]

    def release(self, body, field="", version=1):
        """Return the registry of a release."""
        path, body = self._folder / f"shop_{next(_numbers)}.py", indent(dedent(body), "    ")
        path.write_text(SOURCE.format(body=body, field=field, version=version))
        return load_app(f"{path}:registry")

    async def roll_out(self, *releases):
        """Start one node on each release in turn."""
        for each in releases:
            assert not await self.restart(each)

    async def order(self, id="r", queue=None, **fields):
        """Start a run, and return its view."""
        await self.node().start_run("flow", [{"id": 1, **fields}], id=id, queue=queue)
        return await self.view(id)

    async def view(self, run="r", after=2):
        """Return a run's view after some seconds."""
        await asyncio.sleep(after)
        return await self.node().show(run)

    async def go(self, run="r"):
        """Send the signal ``go``, and return the run's view."""
        await self.node().signal(run, "go")
        return await self.view(run)

    def names(self):
        """Return the first argument of each attempt."""
        return [each[0] for each in self.calls]
