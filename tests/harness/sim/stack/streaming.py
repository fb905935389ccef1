"""Activities that emit, and readers that reconnect to other nodes, while owners crash and freeze.

Each attempt emits other text, as a model would. A third of the seeds have tiny limits and disks that are full at
times, so that items are trimmed and dropped. A quarter encrypt with a slow codec.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from contextlib import ExitStack, aclosing
from dataclasses import replace
from hashlib import sha256
from typing import Any, Final
from unittest.mock import patch

from raftoral import (
    Compute,
    ContinueAsNew,
    Parallel,
    Registry,
    WorkflowFailed,
    activity,
    current_attempt,
    durable,
    emit,
    remember,
)
from raftoral.convert import result_as
from raftoral.errors import Unavailable
from raftoral.interface.operations.streams import split_item_id
from raftoral.machines.records import runs
from raftoral.machines.runs import streams
from raftoral.replay.activity import streams as buffers
from raftoral.runtime.execution.activities.streams import StreamWriter
from raftoral.runtime.group_port import GroupPort
from raftoral.runtime.history import streams as reading
from tests.harness.sim.cluster import CONVERGES
from tests.harness.sim.mutants import Mutant
from tests.harness.sim.soak import Layer
from tests.harness.sim.stack.operating import Operated
from tests.harness.sim.stack.process import StackProcess

IDS_RISE: Final = "the ids that a reader gets rise, and each gap equals `missed`"
SAME_ITEM: Final = "an id names the same item for all readers"
IN_ORDER: Final = "the items of an attempt arrive once and in order, or are counted in `missed`"
EXACT_TEXT: Final = "a reset by source gives the result of each step"

RUNS_PER_S: Final = 0.8
CHECK_S: Final = 0.3
"""How often a reader polls its connection."""


class SlowCodec:
    """Reverses the bytes, after a delay."""

    async def encode(self, data):
        """Encrypt or decrypt."""
        await asyncio.sleep(0.002)
        return data[::-1]

    decode = encode

    def digest(self, data):
        """Return a digest."""
        return sha256(data).digest()


class SealingProcess(StackProcess):
    """A process with a codec."""

    def boot(self) -> None:
        """Give the engine its codec before it starts."""
        super().boot()
        if self.engine is not None:
            self.engine._codec = SlowCodec()


class Reader:
    """Reads one run to its end. A ``restless`` one also leaves nodes that work; others rely on being woken."""

    def __init__(self, cluster, run_id, *, restless) -> None:
        self.cluster, self.run_id, self.restless = cluster, run_id, restless
        self.is_done = False
        self._connection = self._process = self._after = None
        self._number = self._missed = 0
        self._texts = defaultdict(list)
        self._last = {}
        """For each attempt and source, the position of its last item and how many were missed until then."""
        self._check()

    def _check(self) -> None:
        cluster = self.cluster
        if self.is_done:
            return
        cluster.events.after(CHECK_S, self._check)
        is_broken = self._connection is None or self._process.loop.dead
        nodes = [node for node in cluster.nodes.values() if cluster.engine_of(node)]
        if nodes and (is_broken or (self.restless and cluster.random.random() < 0.4)):
            cluster.count["reconnects"] += self._after is not None
            node, connection = cluster.random.choice(nodes), object()
            self._connection, self._process = connection, node.process

            def ended(result) -> None:
                assert isinstance(result, Unavailable | None), result
                if self._connection is connection:
                    self._connection = None

            cluster.run_on(node, lambda engine: self._read(engine, connection), ended)

    async def _read(self, engine, connection) -> None:
        async with aclosing(engine.services.streams.read(self.run_id, self._after)) as pages:
            async for page in pages:
                if self._connection is not connection:
                    return
                for item in page:
                    self._take(item)
        view = await engine.services.lookup.show(self.run_id)
        if self._connection is connection:
            self._compare(view)

    def _take(self, item) -> None:
        cluster, (mark, number) = self.cluster, split_item_id(item.id)
        fail, (speaker, position) = cluster.checkers.fail, result_as(item.value)
        if number - self._number - 1 != item.missed or item.id <= (self._after or mark):
            fail(IDS_RISE, f"{self.run_id}: {item} after {self._after}")
        self._after, self._number, self._missed = item.id, number, self._missed + item.missed
        unread = replace(item, missed=0)
        if cluster.items.setdefault((self.run_id, number), unread) != unread:
            fail(SAME_ITEM, f"{self.run_id}: {item}")
        last, missed = self._last.get(speaker, (-1, 0))
        if not 0 <= position - last - 1 <= self._missed - missed or item.first != (position == 0):
            fail(IN_ORDER, f"{self.run_id}: {item} after position {last}")
        self._last[speaker] = position, self._missed
        cluster.count["items read"] += 1
        cluster.count["items missed"] += item.missed
        cluster.count["sources started again"] += item.first and item.source in self._texts
        if item.first:
            self._texts[item.source] = []
        self._texts[item.source].append([speaker, position])

    def _compare(self, view) -> None:
        """Compare the texts with the result, unless items were missed, also after the last one that arrived."""
        self.is_done, cluster = True, self.cluster
        if not (self._missed or self.run_id in cluster.dropping) or not view.ended:
            cluster.count["texts compared"] += 1
            if self._texts != result_as(view.result):
                cluster.checkers.fail(EXACT_TEXT, f"{dict(self._texts)} in {view!r:.600}")


class Streaming(Operated):
    """Runs of two generations, each with two concurrent steps that emit inside and outside their parts."""

    join_every_s = 0.1

    def __init__(self, seed, options) -> None:
        super().__init__(seed, replace(options, nodes=options.nodes or (3, 3, 3, 3, 4)[seed % 5]))
        if options.faults is None:
            self.faults = self.network.faults = replace(self.faults, crash_rate=0.7, pause_rate=0.6)
        self.items = {}
        self.dropping = set()
        """The runs that were live while a disk was full."""
        self._readers = []
        self._is_tight, self._is_encrypted = seed // 3 % 3 == 1, seed % 4 == 3
        self._is_full = False
        self.events.after(1.0, self._start_more)

    def run(self, *arguments):
        """Run the seed with its limits."""
        with ExitStack() as stack:
            if self._is_tight:
                stack.enter_context(patch.object(streams, "BATCHES_MAX", 6))
                stack.enter_context(patch.object(buffers, "STREAM_BYTES_MAX", 1_500))
                stack.enter_context(patch.object(GroupPort, "has_room", lambda _: self._has_room()))
            return super().run(*arguments)

    def _has_room(self) -> bool:
        if self._is_full:
            for group in self.execution:
                self.dropping.update(runs.live_ids(self._any_member(group).state))
        return not self._is_full

    def make_process(self, node) -> StackProcess:
        """Return a new process of a node."""
        return (SealingProcess if self._is_encrypted else StackProcess)(node, self)

    def registry(self) -> Registry:
        """Return the application of a process."""
        random = self._chance_of_activities

        async def say() -> list[Any]:
            speaker = self.unique()
            said = [[speaker, position] for position in range(random.randint(1, 6))]
            for token in said:
                await asyncio.sleep(random.choice((0, 0.02, 0.08)))
                emit(token)
            if random.random() < 0.1:
                raise WorkflowFailed("Cut")
            return said

        @activity("talk")
        async def talk() -> dict[str, Any]:
            self.journal.attempted()
            source = f"{current_attempt().generation}/{current_attempt().path}"
            texts = {f"{source}/{part}": await remember(part, say) for part in ("a", "b")}
            return {**texts, source: await say()}

        def step():
            return (yield from Compute("talk", talk).retry(100, first="50ms", longest="50ms"))

        @durable
        def chat(texts: Any):
            left, right = yield from Parallel("both", step(), step())
            if not texts:
                yield from ContinueAsNew(left | right)
            return texts | left | right

        return Registry(workflows=[chat], activities=[talk])

    def _start_more(self) -> None:
        self._is_full = self.clients_go_on and self.random.random() < 0.15
        if not self.clients_go_on:
            return
        self.events.after(self.random.expovariate(RUNS_PER_S), self._start_more)
        run_id = self.unique()

        def started(_result) -> None:
            self.promises.started[run_id] = ("chat", 0)
            self._readers += [Reader(self, run_id, restless=each) for each in (False, True)]

        self.insist(lambda engine, _request: self.start(engine, run_id, "chat", 0), started)

    def _check_clocks(self) -> None:
        """Leave it to the other layers: it takes a simulated minute."""

    def _unfinished(self) -> str | None:
        waiting = [each.run_id for each in self._readers if not each.is_done]
        return super()._unfinished() or (f"the readers of {waiting} wait" if waiting else None)


STREAMS: Final = Layer(
    "streams",
    Streaming,
    (
        "crashes",
        "items missed",
        "pauses",
        "reconnects",
        "sources started again",
        "takeovers from the silent",
        "texts compared",
    ),
)


# ------------------------------------------------------------------ planted bugs
def _hold_nothing(_right):
    return lambda *_: False


def _never_applied(_right):
    return lambda *_: False


def _ignore_the_part(right):
    return lambda self, context, data: right(self, replace(context, part=""), data)


def _hide_the_missed(right):
    return lambda *arguments: [replace(each, missed=0) for each in right(*arguments)]


def _count_no_drops(right):
    def drop_all(self):
        self.added -= len(self)
        dropped = self.dropped
        right(self)
        self.dropped = dropped

    return drop_all


STREAM_MUTANTS: Final = {
    Mutant("settle before the items", StreamWriter, "hold", _hold_nothing): EXACT_TEXT,
    Mutant("send an applied batch again", streams, "has_applied", _never_applied): IN_ORDER,
    Mutant("name no part in a source", buffers.Buffer, "add", _ignore_the_part): IN_ORDER,
    Mutant("report nothing as missed", reading, "items_of", _hide_the_missed): IDS_RISE,
    # A settlement that already waits for the dropped items is never proposed.
    Mutant("count no dropped item", buffers.Buffer, "drop_all", _count_no_drops): (
        IN_ORDER,
        CONVERGES,
    ),
}
"""Each planted bug, with the promise that it breaks."""
