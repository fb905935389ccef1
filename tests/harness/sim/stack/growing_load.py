"""The load of a cluster that adds groups: ids that are raced, reserved, reused, queued and deleted, and its laws."""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import Final

from raftoral import CallWorkflow, Compute, ForEach, Queue, RunRef, StartWorkflow, durable
from raftoral.errors import ResultExpired, RunConflict, Unavailable, UnknownDefinition
from raftoral.machines import events
from raftoral.machines.records import runs
from raftoral.replay.history import ActivityEnded, AskEnded, decode, filter_history_events
from tests.harness.sim.calls import Calls
from tests.harness.sim.stack.flows import once
from tests.harness.sim.stack.promises import Promises

ONE_GROUP: Final = "an id is in one group at a time"
STARTED_ONCE: Final = "a reserved id, or that of a child, starts once"
OWN_CHILDREN: Final = "each run with a reused id gets a child of its own"
FOUND: Final = "every node finds an acknowledged run, and accepts a valid request"
COMPLETES: Final = "a run that nobody stops completes"
DELETED: Final = "nothing remains of a deleted family"
QUEUE_LIMIT: Final = "a queue's limit holds across all groups"

RUNS: Final = Queue("runs", concurrency=2)
IDS: Final = 3
"""The number of ids that are reserved, and of those that are reused."""


@durable("growth.brief", retention="1s", id_retention="1s")
def brief():
    """End at once, and expire."""
    yield from ()


@durable("growth.reserved", retention="1s", id_retention="30d")
def reserved():
    """Leave only a tombstone."""
    yield from ()


@durable("growth.reused", retention="1s", id_retention="1s")
def reused():
    """Leave only a generation counter, and a child."""
    return (yield from StartWorkflow("child", once, 1))


@durable("growth.family", id_retention="30d")
def family():
    """Call children that stay, and then one that expires."""
    yield from ForEach("first", range(2), lambda n: CallWorkflow("child", once, n))
    yield from CallWorkflow("last", brief)


@durable("growth.queued")
def queued():
    """Hold a place in the queue of runs for two steps."""
    yield from Compute("first", "sim.work", 1)
    yield from Compute("second", "sim.work", 2)


@durable("growth.asking")
def asking(target: str):
    """Start another run with a signal, and wait for its result."""
    yield from RunRef(target).signal("go", "asked", start="sim.wait", input=[0], version=1)
    yield from RunRef(target).result()


FLOWS: Final = {each.name: each for each in (brief, reserved, reused, family, queued, asking)}


class GrowthPromises(Promises):
    """Also follows each id through the groups, at the moment when an entry is first applied anywhere."""

    def __init__(self, *arguments) -> None:
        super().__init__(*arguments)
        self.groups = {}
        """The group of each run that exists."""
        self.deleted = set()
        self._last_groups = {}
        self._starts = Counter()
        self._admitted = set()
        self._is_first = False

    def applied(self, node, gid, index, at, command, result) -> None:
        """Note whether this is the first member to apply an entry."""
        self._is_first = (gid, index) not in self._answers
        self._count["requests fenced"] += self._is_first and "'moved'" in repr(result)
        super().applied(node, gid, index, at, command, result)

    def happened(self, node, gid, emitted) -> None:
        """Check the events of the entry that was just applied."""
        for event in emitted if self._is_first else ():
            match event:
                case events.RunCreated(run):
                    self._created(run, gid)
                case events.Forgotten(run_id):
                    self._count["runs purged or deleted"] += 1
                    del self.groups[run_id]
                case events.Settled(run, _, appended) if run.name in FLOWS:
                    self._progressed(run, [*map(decode, filter_history_events(appended))])
        super().happened(node, gid, emitted)

    def _created(self, run, gid) -> None:
        if run.id in self.groups:
            self._fail(ONE_GROUP, f"{run.id} is in groups {self.groups[run.id]} and {gid}")
        if (
            run.id in self._last_groups
            and not run.id.startswith("free-")
            and run.name != reused.name
        ):
            self._fail(STARTED_ONCE, f"{run.id} in groups {self._last_groups[run.id]} and {gid}")
        self._count["free ids moved"] += self._last_groups.get(run.id, gid) != gid
        self.groups[run.id] = self._last_groups[run.id] = gid
        if run.id.startswith("reused-"):
            self._starts["children" if run.parent else "parents"] += 1

    def _progressed(self, run, appended) -> None:
        if not run.live:
            self._count[f"ended: {run.name}"] += 1
            self._admitted.discard(run.id)
            if run.status != runs.COMPLETED:
                self._fail(COMPLETES, f"{run.id}: {appended!r:.300}")
        elif run.name == queued.name and any(isinstance(each, ActivityEnded) for each in appended):
            self._admitted.add(run.id)
            if len(self._admitted) > RUNS.concurrency:
                self._fail(QUEUE_LIMIT, str(sorted(self._admitted)))

    def _settled(self, node, run, position, data) -> None:
        if not run.id.startswith("free-"):  # Its next run has the same generation.
            super()._settled(node, run, position, data)

    def _check_history(self, run_id, history, known) -> None:
        attempted = [each for each in history if not isinstance(each, AskEnded)]
        super()._check_history(run_id, attempted, self._last_groups)  # Children may have expired.

    def check_end(self, readers) -> None:
        """Also check the deletions and the children of reused ids."""
        super().check_end(readers)
        if left := [each for each in self.groups if each.partition("/")[0] in self.deleted]:
            self._fail(DELETED, str(left))
        if self._starts["children"] != self._starts["parents"]:
            self._fail(OWN_CHILDREN, str(self._starts))


class Load:
    """Callers that send each request once, through a random node."""

    def __init__(self, cluster) -> None:
        self._cluster, self._random = cluster, cluster.random
        self._families = []
        self._serving = []
        """The process of each request in flight."""

    @property
    def is_waiting(self) -> bool:
        """Whether a live process has yet to respond."""
        return any(not process.loop.dead for process in self._serving)

    def run(self) -> None:
        """Send requests for as long as the cluster wants them."""
        if self._cluster.is_loaded:
            self._cluster.events.after(0.2, self.run)
            kinds = (self.race, self._start_again, self._start_new, self._delete, self._survey)
            self._random.choices(kinds, (2, 5, 3, 2, 1))[0]()

    def _send(self, work, acknowledged=lambda: None, refusals=()) -> None:
        cluster, node = self._cluster, self._cluster.any_node()
        if cluster.engine_of(node) is None or not (cluster.is_loaded or self.is_waiting):
            return
        self._serving.append(process := node.process)

        def done(response) -> None:
            if isinstance(response, (Unavailable, UnknownDefinition)):
                cluster.count["calls failed"] += 1
            elif isinstance(response, refusals):
                cluster.count[f"refused: {response.code}"] += 1
            elif isinstance(response, Exception):
                cluster.checkers.fail(FOUND, repr(response))
            else:
                acknowledged()
            self._serving.remove(process)

        cluster.run_on(node, work, done)

    def race(self, pause_s=1.5) -> None:
        """One node locates an id and pauses, while another starts it. Each start is followed by a read."""
        cluster, run_id = self._cluster, f"race-{self._cluster.unique()}"

        async def slow_start(engine):
            routing = engine.services.routing
            command = await engine.services.starts.command(run_id, once.name, 1, [1])
            group = await routing.find_group(run_id)
            await asyncio.sleep(pause_s)
            await routing.propose(group, command.encode())

        def read() -> None:
            cluster.count["raced starts"] += 1
            cluster.promises.started[run_id] = (once.name, 1)
            method = self._random.choice((Calls.show, Calls.history))
            self._send(lambda engine: method(Calls(engine), run_id))

        self._send(slow_start, read)
        cluster.events.after(
            pause_s - 0.5, self._send, lambda at: cluster.start(at, run_id, once.name, 1), read
        )

    def _survey(self) -> None:
        self._send(lambda at: asyncio.gather(Calls(at).list(limit=5), Calls(at).count()))

    def _start_again(self) -> None:
        prefix, flow = self._random.choice(
            (("free", brief), ("reserved", reserved), ("reused", reused))
        )
        run_id = f"{prefix}-{self._cluster.seed}-{self._random.randrange(IDS)}"
        self._send(lambda at: Calls(at).start_run(flow.name, [], id=run_id), refusals=ResultExpired)

    def _start_new(self) -> None:
        flow, run_id = self._random.choice((family, queued, asking)), self._cluster.unique()
        arguments = [f"{run_id}-target"] if flow is asking else []
        queue = RUNS if flow is queued else None
        self._send(
            lambda at: Calls(at).start_run(flow.name, arguments, id=run_id, queue=queue),
            lambda: flow is family and self._families.append(run_id),
        )

    def _delete(self) -> None:
        if not self._families:
            return
        run_id = self._random.choice(self._families)

        def deleted() -> None:
            self._cluster.count["deletions"] += 1
            self._cluster.promises.deleted.add(run_id)

        self._send(lambda at: Calls(at).delete(run_id), deleted, RunConflict)
