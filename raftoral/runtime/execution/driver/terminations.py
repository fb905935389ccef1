"""Bars the open transactional steps of terminated runs; see `raftoral.replay.transactional`.

Every member does, since the owner may be frozen. Only a replay shows those steps, so a member that has no current one
replays the run in a job. A process without transactional functions replays nothing.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from functools import partial
from typing import TYPE_CHECKING, Final

from raftoral.errors import CorruptionError, StorageFailed
from raftoral.machines.records import runs
from raftoral.owner.core import RunOwner
from raftoral.owner.stalls import CRASH_REASON
from raftoral.replay import transactional
from raftoral.replay.interpreter import Replay
from raftoral.runtime.execution.driver.driver import CachedRun
from raftoral.runtime.execution.replays.decryption import prepare_history
from raftoral.runtime.execution.replays.replayer import SLOW_REASON
from raftoral.runtime.execution.replays.vault import Vault

if TYPE_CHECKING:
    from raftoral.ids import NodeId
    from raftoral.machines.records.runs import Run
    from raftoral.owner.protocol import OwnerEnvironment
    from raftoral.replay.waits import Wait
    from raftoral.runtime.execution.driver.fences import Fences
    from raftoral.runtime.execution.driver.port import Port
    from raftoral.runtime.execution.replays.guard import Guard

log = logging.getLogger("raftoral.activities")

TERMINATION: Final = "termination"
"""The kind of the jobs. They have their own account, so that they delay no retry."""

DELAYS_S: Final = tuple(0.01 * 2**number for number in range(12))
"""The delays between checks for a run's definition and its decrypted history."""


class Terminations:
    """Finds the steps to bar in one group."""

    def __init__(
        self, node: NodeId, port: Port, fences: Fences, guard: Guard, env: OwnerEnvironment
    ) -> None:
        self._node, self._port, self._fences, self._guard, self._env = (
            node,
            port,
            fences,
            guard,
            env,
        )
        self._queues: dict[tuple[str, int], deque[Run]] = {}
        """The runs to replay, by version, so that code that loops delays only its own runs."""

    def bar(self, run: Run, cached: CachedRun | None, fault: str) -> None:
        """Bar the steps of a run that has just been terminated. ``fault`` is why it was parked until then."""
        if not transactional.DECLARED:
            return
        if cached is not None and (replay := cached.core.replay) is not None:
            is_current = not (replay.unfed or (cached.vault and cached.vault.backlog))
            waits = [
                each for each in replay.waits.values() if is_current or each.path in cached.attempts
            ]
            self._fences.on_terminated(cached, run, waits, replay.started)
            if is_current:
                return
        if fault.startswith((CRASH_REASON, SLOW_REASON)):
            return  # Its owner has no attempts, and its code would harm this node too.
        version = run.name, run.version
        if version not in self._queues:
            self._queues[version] = deque()
            self._guard.spawn(self._drain(version))
        self._queues[version].append(run)

    async def _drain(self, version: tuple[str, int]) -> None:
        queue = self._queues[version]
        while queue and not self._fences.is_closed:
            run = queue.popleft()
            try:
                await self._replay_and_bar(run)
            except (StorageFailed, CorruptionError):
                raise
            except Exception as error:  # Its message may quote the run's values.
                log.warning(
                    "run %s was terminated, and this node may not have barred all its transactional steps: "
                    "its replay ended with %s",
                    run.id,
                    type(error).__name__,
                )
            await asyncio.sleep(0)
        del self._queues[version]

    async def _replay_and_bar(self, run: Run) -> None:
        cached = CachedRun(run.id, RunOwner(self._node, run, self._env))
        events = await self._plain_events(cached)
        loader, code = self._fences.loader, cached.definition
        if not events or code is None or (code.kind == "python" and loader.missing(code)):
            return
        replay, waits = Replay(run.id, loader.start(code), known=events), list["Wait"]()
        try:
            key = TERMINATION, run.name, run.version
            await self._guard.run_job(
                key, partial(_collect_waits, replay, events, waits), run_id=run.id
            )
        finally:
            # If one branch loops or diverges, the steps of the others are still open.
            if self._is_unchanged(run):
                self._fences.on_terminated(cached, run, waits, replay.started)

    async def _plain_events(self, cached: CachedRun) -> list[bytes]:
        """Give a run its definition and vault, and return its events before the termination; none if it has changed."""
        run = cached.core.run
        if run.encrypted:
            cached.vault = cached.core.decrypted = Vault(self._port.sealer(), run, lambda: None)
        vault = cached.vault
        for delay_s in DELAYS_S:
            if not self._is_unchanged(run):
                return []
            reader, cached.definition = self._port.reader, self._port.definition(run)
            if cached.definition and (vault is None or prepare_history(reader, cached, vault)):
                events = runs.history(reader, run.id)[:-1]
                return events if vault is None else [*map(vault.event, events)]
            await asyncio.sleep(delay_s)
        raise TimeoutError

    def _is_unchanged(self, run: Run) -> bool:
        """Return whether a run was not retried, replaced or deleted since its termination."""
        now = None if self._fences.is_closed else runs.find(self._port.reader, run.id)
        return now is not None and (now.generation, now.chain) == (run.generation, run.chain)


def _collect_waits(
    replay: Replay, events: list[bytes], waits: list[Wait], _watchdog: object
) -> None:
    try:
        replay.feed_all(events)
    finally:
        waits += replay.waits.values()
        replay.close()
