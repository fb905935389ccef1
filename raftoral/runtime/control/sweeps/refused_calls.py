"""Records the corrected calls of a run whose history no node's code replays any longer.

A run calls the child `invoce`, a misspelt name, which no workflow accepts. The next release calls `invoice`. That code
does not replay the recorded request, so no node can execute the run, and it is left without an *owner*. But the refused
call has had no effect, so it may be replaced (`raftoral.machines.runs.refused_calls`).

The leader of the run's Raft group replays the history on its own code, takes the calls that this code makes at the
refused steps, and proposes them. `raftoral.runtime.control.sweeps.parked_starts` decides when it tries.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from raftoral.machines.commands import CorrectCalls
from raftoral.machines.records import park_kinds, runs
from raftoral.machines.runs import refused_calls
from raftoral.registry.definition import python_definition
from raftoral.replay.checking import corrections
from raftoral.runtime.execution.replays.guard import TRIAL, TooSlow
from raftoral.runtime.execution.replays.trial_inputs import plain_events

if TYPE_CHECKING:
    from raftoral.ids import GroupId, RunId
    from raftoral.registry.loader import Loader
    from raftoral.runtime.base.routing import Routing
    from raftoral.runtime.execution.replays.guard import Guard
    from raftoral.runtime.execution.replays.watchdog import Watchdog


class RefusedCalls:
    """Tries this node's code on runs with refused calls. All methods must be called on the node's loop."""

    def __init__(self, routing: Routing, loader: Loader, guard: Guard) -> None:
        self._routing, self._loader, self._guard = routing, loader, guard
        self.futile: set[tuple[object, ...]] = set()
        """What this node's code was found not to correct, as ``(digest of a history, *paths of its refused calls)``.

        It spares a second replay. Clear it after a deploy.
        """

    async def correct(self, group: GroupId, run_id: RunId) -> None:
        """Replace the refused calls of a run without an owner, if this node's code makes other calls there."""
        reader = self._routing.state(group)
        run = runs.find(reader, run_id)
        # A run with an owner still replays. An `unstarted` one has no steps, since no version has accepted its start.
        if run is None or not run.live or run.owner or run.unstarted:
            return
        workflow = self._loader.local_workflow(run.name, run.version)
        # Do not replay a run that was blocked (parked) because its code computes for too long or ends the process.
        if workflow is None or park_kinds.of_fault(run) in park_kinds.HARMFUL_TO_REPLAY:
            return
        refused = refused_calls.paths(reader, run)
        # `Run.chain` is the digest of the history.
        if not refused or (key := (run.chain, *refused)) in self.futile:
            return
        # A sealer encrypts and decrypts a run's values.
        sealer = self._routing.encryption.sealer() if run.encrypted else None
        events = await plain_events(sealer, runs.history(reader, run_id))
        # `begin` starts the workflow's code. `edited` becomes the history with the corrected calls in place.
        begin, edited = self._loader.start(python_definition(workflow)), events

        def job(_: Watchdog) -> list[bytes]:
            return corrections.corrected(run_id, begin, events, refused)

        # The application's code runs in a thread, under a time limit. If it exceeds that, nothing counts as corrected.
        with suppress(TooSlow):
            edited = await self._guard.run_job((TRIAL, run.name, run.version), job, run=run)
        calls = [new for old, new in zip(events, edited, strict=True) if new != old]
        if not calls:
            self.futile.add(key)
            return
        if sealer is not None:
            calls = [await sealer.seal_event(each, run.search) for each in calls]
        # With the digest, the group accepts the calls only for the history that was replayed.
        await self._routing.propose(group, CorrectCalls(run_id, run.chain, calls).encode())
