"""Deals with the steps that were open when their run was terminated: lists them as in doubt, or bars them.

An operator terminates `order-1` while it charges a card. The run ends at once, and the attempt has left no event, so
the history does not show that the card may have been charged. There are two treatments for the steps that were
open:

- An ordinary step that may have done its work is *listed* as in doubt, for the operator
  (`raftoral.machines.runs.unrecorded_doubts`).
- A transactional step commits one row in the application's database together with its work. It gets a *bar*: a row that
  records its failure, so that no late attempt can commit (`fences`).

Every member of the run's Raft group does both, since the run's *owner*, the member that executes it, may be frozen.
Only a replay shows the open steps (its *waits*), so a member that has no current replay makes one in a thread, as a
*job*.

The run may be retried, replaced or deleted while its job waits. So the job copies what it reads, within a budget.
"""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final

from raftoral.errors import (
    CorruptionError,
    ResultExpired,
    StorageFailed,
    Unavailable,
    UnknownDefinition,
)
from raftoral.kv import MemoryKeyValue
from raftoral.machines import keyspace
from raftoral.machines.children import readable_calls
from raftoral.machines.records import park_kinds, runs
from raftoral.machines.retry import reuse
from raftoral.owner import terminations
from raftoral.owner.core import RunOwner
from raftoral.replay import transactional
from raftoral.replay.history import extend_chain
from raftoral.replay.interpreter import Replay
from raftoral.runtime.execution.driver.driver import CachedRun
from raftoral.runtime.execution.replays.vault import Vault
from raftoral.system.loggers import OwnLogger

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from raftoral.errors import RaftoralError
    from raftoral.ids import NodeId, RunId
    from raftoral.machines.base import Result
    from raftoral.machines.records.runs import Run
    from raftoral.owner.protocol import OwnerEnvironment
    from raftoral.registry.definition import Definition
    from raftoral.replay.waits import Wait
    from raftoral.runtime.execution.driver.fences import Fences
    from raftoral.runtime.execution.driver.port import Port
    from raftoral.runtime.execution.replays.guard import Guard

log = OwnLogger("raftoral.activities")

TERMINATION: Final = "termination"
"""The kind of these jobs, for the `Guard`, which runs application code under a time limit. It runs one job at a time
for each kind and workflow version. With a kind of their own, these delay no replay of a live run."""

DELAYS_S: Final = tuple(0.01 * 2**number for number in range(12))
"""The delays between checks for a run's definition and its decrypted history."""

RESUBMIT_S: Final = 1.0
"""The delay before a list of steps is proposed again, if the group was unavailable."""

COPIED_BYTES_MAX: Final = 16 * 2**20
"""The budget of one group for the copies of waiting jobs. The last copy may exceed it."""

ITEM_BYTES: Final = 100
"""What a copied event or record counts beyond its length."""


@dataclass(slots=True, eq=False)
class _Job:
    """A terminated run, with what has been copied for its replay, and the ``size`` of that."""

    run: Run
    code: Definition | None = None
    events: Sequence[bytes] = ()
    dropped: MemoryKeyValue | None = None
    """If the run was retried, the records of the steps that the retries have cut from its history. A step's idempotency
    key, and so its row, may depend on them."""
    size: int = 0


class Terminations:
    """Finds the open steps of terminated runs in one group."""

    def __init__(
        self, node: NodeId, port: Port, fences: Fences, guard: Guard, env: OwnerEnvironment
    ) -> None:
        """``port`` reads the group's state and proposes commands to it. ``fences`` writes the bars."""
        self._node, self._port, self._fences = node, port, fences
        self._guard, self._env = guard, env
        self._queues: dict[tuple[str, int], deque[_Job]] = {}
        """The runs to replay, by version, so that code that loops delays only its own runs."""
        self._jobs: dict[RunId, list[_Job]] = {}
        """The same jobs by run, until they have ended."""
        self._copied_bytes = 0

    def on_terminated(self, run: Run, cached: CachedRun | None, before: Run | None) -> None:
        """List and bar the steps of a run that has just been terminated. ``before`` is its record until then.

        ``cached`` is the run's state in this node's memory, if any. If its replay is current, that shows the open steps
        at once. Otherwise a job is queued.
        """
        # Whether this process, or any worker or other node, has a transactional activity.
        may_bar = transactional.DECLARED or self._fences.attempts.offers.has_transactional
        # No step was being attempted: the run never started, or never left its queue (`unadmitted`), or had nothing to
        # do until some later time (`idle_until`).
        only_waited = run.unstarted or run.unadmitted or (before is not None and before.idle_until)
        # Without transactional activities there is nothing to bar. There is nothing to list if the run only waited, or
        # if the group cannot store such lists (the feature "doubts") until an upgrade has finished.
        if not may_bar and (only_waited or not self._port.supports("doubts")):
            return
        if cached is not None and (replay := cached.core.replay) is not None:
            # The replay has no events left to process (`unfed`) or to decrypt (`vault.backlog`).
            is_current = not (replay.unfed or (cached.vault and cached.vault.backlog))
            # A replay that is behind may show steps that have ended. So take from it only the steps that this node is
            # attempting right now. The job below finds the rest.
            waits = [
                each for each in replay.waits.values() if is_current or each.path in cached.attempts
            ]
            # Bar the transactional ones among these steps. `started` is the run's first event.
            self._fences.on_terminated(cached, run, waits, replay.started, self._port.reader)
            if is_current:
                self._list_in_doubt(run, replay, waits)
                return
        if before and park_kinds.of_fault(before) in park_kinds.HARMFUL_TO_REPLAY:
            # The run was stopped because its code loops or crashes processes. So its owner has no attempts, and a
            # replay would harm this node too.
            return
        self._queue_job(run)

    def _queue_job(self, run: Run) -> None:
        """Queue the replay of a terminated run, and copy what it needs if the budget allows."""
        version = run.name, run.version
        if version not in self._queues:
            self._queues[version] = deque()
            self._guard.spawn(self._drain(version))
        job = _Job(run)
        self._queues[version].append(job)
        self._jobs.setdefault(run.id, []).append(job)
        with suppress(UnknownDefinition):  # The job reports it.
            job.code = self._port.definition(run)
        # Over the budget, the job copies only when its turn comes, and may then find the history gone.
        if self._copied_bytes < COPIED_BYTES_MAX:
            self._copy(job)

    def _list_in_doubt(self, run: Run, replay: Replay, waits: Sequence[Wait]) -> None:
        """Report to the group those of the open steps that are in doubt."""
        # The two functions say whether a step needs a queue's permission to start, and whether it gets a bar instead.
        command = terminations.report(
            run, replay, waits, self._env.is_limited, self._fences.applies
        )
        if command is not None and self._port.supports("doubts"):
            self._submit(command.encode())

    def _submit(self, command: bytes) -> None:
        """Propose a command until the group has applied it."""

        def on_result(result: Result | RaftoralError) -> None:
            if isinstance(result, Unavailable) and not self._fences.is_closed:
                asyncio.get_running_loop().call_later(RESUBMIT_S, self._submit, command)

        if not self._fences.is_closed:
            self._port.submit(command, on_result)

    def on_deleted(self, run_id: RunId, events: Sequence[bytes]) -> None:
        """Give the history of a run that was just deleted to the job that lacks it.

        If one batch of log entries terminates a run and deletes it, the store no longer has the history for `_copy`.
        """
        for job in self._jobs.get(run_id, ()):
            has_room = self._copied_bytes < COPIED_BYTES_MAX
            # `chain` is the hash of a history: these must be the events of the run that was terminated.
            if has_room and not job.events and extend_chain(b"", events) == job.run.chain:
                job.events = events
                self._charge(job, events)

    def _copy(self, job: _Job) -> None:
        """Copy what a job still lacks from the store. A retry or a replacement leaves the history there."""
        reader, run = self._port.reader, job.run
        current = runs.find(reader, run.id)
        # The run's id may have another history by now. Each history of an id has a number (`generation`) and a hash
        # (`chain`). If the record has changed, the stored events are used only if their hash is still the right one.
        is_unchanged = (
            current is not None
            and current.generation == run.generation
            and current.chain == run.chain
        )
        if not job.events:
            events = runs.history(reader, run.id, generation=run.generation)
            if is_unchanged or extend_chain(b"", events) == run.chain:
                job.events = events
                self._charge(job, events)
        # These records are stored by run id alone. Once the run has changed, they may be those of another history.
        if run.retried and is_unchanged and job.dropped is None:
            records = dict(reader.scan(keyspace.dropped_step_key(run.id, "")))
            job.dropped = MemoryKeyValue(records)
            self._charge(job, [*records, *records.values()])

    def _charge(self, job: _Job, items: Collection[bytes]) -> None:
        """Count copied ``items`` against the budget."""
        size = sum(map(len, items)) + ITEM_BYTES * len(items)
        job.size += size
        self._copied_bytes += size

    async def _drain(self, version: tuple[str, int]) -> None:
        """Run the jobs of one workflow version in turn, until none is left."""
        queue = self._queues[version]
        while queue and not self._fences.is_closed:
            job = queue.popleft()
            run = job.run
            try:
                await self._replay(job)
            # These concern the whole node, and not just this run.
            except StorageFailed, CorruptionError:
                raise
            except Exception as error:  # Its message may quote the run's values.
                log.warning(
                    "run %s was terminated, and this node may not have listed or barred all its open steps: "
                    "its replay ended with %s",
                    run.id,
                    type(error).__name__,
                )
            self._copied_bytes -= job.size
            self._jobs[run.id].remove(job)
            if not self._jobs[run.id]:
                del self._jobs[run.id]
            # A job may end without waiting for anything, so give other tasks a turn.
            await asyncio.sleep(0)
        del self._queues[version]

    async def _replay(self, job: _Job) -> None:
        """Replay a terminated run in a thread, then bar and list the steps that were open."""
        self._copy(job)
        run = job.run
        if not job.events:
            raise ResultExpired(f"the history of run {run.id} is gone")
        # `Fences`, which writes the bars, takes the run as a `CachedRun`: the form in which a node keeps a run that it
        # executes. So build one just for this job. It is in no cache, and never acts.
        cached = CachedRun(run.id, RunOwner(self._node, run, self._env))
        events = await self._plain_events(job, cached)
        loader, code = self._fences.loader, cached.definition
        # This node has left the group.
        if not events or code is None:
            return
        # This node lacks the workflow's Python code. Other members may have it.
        if code.kind == "python" and loader.missing(code):
            return
        replay = Replay(run.id, loader.start(code), known=events)
        waits: list[Wait] = []
        try:
            key = TERMINATION, run.name, run.version
            await self._guard.run_job(
                key, partial(_collect_waits, replay, events, waits), run_id=run.id
            )
        finally:
            # If one branch loops or diverges, the steps of the others are still open.
            if not self._fences.is_closed:
                # Read the records of dropped steps from the copy, if the job has one, and else from the store.
                dropped = self._port.reader if job.dropped is None else job.dropped
                self._fences.on_terminated(cached, run, waits, replay.started, dropped)
                self._list_in_doubt(run, replay, waits)

    async def _plain_events(self, job: _Job, cached: CachedRun) -> Sequence[bytes]:
        """Return a run's events before the termination, in plaintext, once its code has reached this node.

        This gives ``cached`` its definition and, if the run is encrypted, the vault that decrypts it. Returns nothing
        if this node has left the group. Raises `TimeoutError` after all `DELAYS_S`.
        """
        run = job.run
        # The last event is the termination itself. The replay must stop before it, while the steps are still open.
        events = job.events[:-1]
        reader = self._port.reader if job.dropped is None else job.dropped
        if run.encrypted:
            # A `Vault` decrypts a run's events in the background, and then calls back. The loop below polls instead, so
            # the callback is empty.
            cached.vault = cached.core.decrypted = Vault(self._port.sealer(), run, lambda: None)
            # The calls that are stored in plaintext, because the run became encrypted only by a later retry.
            cached.vault.readable = readable_calls.of_run(reader, run)
        vault = cached.vault
        # The encrypted calls of the steps that retries have dropped.
        calls = reuse.sealed_calls(reader, run)
        for delay_s in DELAYS_S:
            if self._fences.is_closed:
                return []
            cached.definition = job.code or self._port.definition(run)
            if cached.definition and (vault is None or vault.ensure_decrypted([*events, *calls])):
                return events if vault is None else [*map(vault.event, events)]
            await asyncio.sleep(delay_s)
        raise TimeoutError


def _collect_waits(
    replay: Replay, events: Sequence[bytes], waits: list[Wait], _watchdog: object
) -> None:
    """Replay ``events``, and add the open steps to ``waits``, even if the replay raises or is aborted."""
    try:
        replay.feed_all(events)
    finally:
        waits += replay.waits.values()
        replay.close()
