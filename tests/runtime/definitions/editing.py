"""An application that is edited in place, and clusters that restart on it in virtual time."""

import asyncio
import itertools
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from types import SimpleNamespace

from raftoral import DefinitionRefused
from raftoral.cli.deploy import release_check
from raftoral.registry.apps import load_app
from tests.runtime.pods import Pods
from tests.runtime.virtual_node import VirtualNode

SOURCE = """\
from dataclasses import dataclass

from raftoral import (
    Checkpoint, Compute, Flow, Log, ReceiveSignal, Registry, Saga, WorkflowFailed, activity, run_version, durable,
)

@dataclass
class Quote:
    cents: int

@activity("quote")
async def quote(text: str) -> Quote:
    return Quote(5)

@activity("book")
async def book(what: str) -> str:
    if what == "busy":
        raise ConnectionError
    return what

@activity("free")
async def free(what: str) -> None:
    return None

def booking(guest: str) -> Flow[None]:
    yield from Compute("room", book, "suite").undone_by(lambda _: Compute("free", free, "key"))
    yield from ReceiveSignal("arrive", int)
    yield from Compute("table", book, guest).retry(9, first="1h", longest="1h")

@durable("stay", version=1, since=1)
def stay(guest: str) -> Flow[int]:
    yield from ReceiveSignal("ask", int)
    price = yield from Compute("quote", quote, "hello")
    nights = yield from ReceiveSignal("accept", int)
    # accepted
    yield from Saga(booking(guest))
    yield from ReceiveSignal("leave", int)
    return price.cents // nights

registry = Registry(workflows=[stay], activities=[quote, book, free])
"""
SIGNALS = ("ask", "accept", "arrive", "leave")
RUNS = {"new": 0, "quoted": 1, "booked": 2, "busy": 3, "arrived": 3}
"""How many signals each run has received."""

RENAMED_STEP = {'Compute("quote"': 'Compute("offer"'}
HARMLESS = {"retry(9": "retry(12"}
SECOND = {"version=1": "version=2"}
UNNAMED = {
    '@durable("stay", version=1, since=1)': "@durable",
    "Registry(workflows=[stay], activities=[quote, book, free])": "Registry.of(__name__)",
}
WITH_TOUR = {
    "registry = Registry(workflows=[": """@durable
def tour() -> Flow[int]:
    return (yield from ReceiveSignal("return", int))

registry = Registry(workflows=[tour, """
}

_numbers = itertools.count()


def write_app(folder, *edits):
    """Write the application with some replacements to a new file, and return its path."""
    text = SOURCE
    for old, new in (pair for edit in edits for pair in edit.items()):
        assert old in text, old
        text = text.replace(old, new)
    path = folder / f"stay_{next(_numbers)}.py"
    path.write_text(text)
    return path


class Hotel(Pods):
    """Nodes that run the application."""

    def __init__(self, *args, **settings):
        """A restart interrupts any attempt."""
        super().__init__(*args, **{"stop_grace": timedelta(seconds=8)} | settings)

    def code(self, *edits):
        """Return the registry of an edited application."""
        return load_app(f"{write_app(self._folder, *edits)}:registry")

    def node(self, pod=0):
        """Return the calls of a pod."""
        return VirtualNode(self.engines[pod], lambda: f"request-{next(_numbers)}")

    async def open(self, count=1, *edits, runs=RUNS):
        """Start nodes and runs, and return their code."""
        code = self.code(*edits)
        await self.add(*range(count), registry=code)
        for run_id, signals in runs.items():
            await self.node().start("stay", run_id, id=run_id)
            await self.send(run_id, *SIGNALS[:signals])
        await asyncio.sleep(1)
        return code

    async def send(self, run_id, *signals, value=1):
        """Send signals to a run."""
        for signal in signals:
            await self.node().signal(run_id, signal, value)

    async def restart(self, code, pod=0, **settings):
        """Restart a pod, and return as `outcome`."""
        if pod in self.engines:
            await self.engines[pod].wind_down()
            await self.stop(pod)
        self.start(pod, registry=code, **settings)
        return await self.outcome(pod)

    async def outcome(self, pod):
        """Wait for a pod's start. Return "", or its refusal once it has exited."""
        try:
            await asyncio.wait_for(self.starts[pod], 120)
        except DefinitionRefused as error:
            await self.stop(pod)
            return str(error)
        await asyncio.sleep(1)
        return ""

    async def check(self, code, pod=0, name="stay"):
        """Return the report of `replay-check --fetch`."""
        node, batches, after = self.node(pod), {}, ""
        while not batches or after:
            batches[after] = batch = await node.live_histories(name, after=after)
            after = batch.after
        status = await node.status()
        http = SimpleNamespace(
            status=lambda: status, live_histories=lambda _name, after="", **_: batches[after]
        )
        release_check.save_live_runs(http, name, self._folder)
        with ThreadPoolExecutor(1) as thread:
            functions = code.declared_workflows()
            return thread.submit(release_check.check_folder, self._folder, functions, {}).result()

    async def parked(self):
        """Return the ids of the parked runs."""
        await asyncio.sleep(3)
        return {each.id for each in await self.node().list("parked")}
