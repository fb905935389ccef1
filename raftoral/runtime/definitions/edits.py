"""Development mode: replaces the code of a deployed version when it is edited.

A developer saves a change to `checkout` without raising its version. A production cluster would refuse other code under
a known version. In development, the new code replaces the old, and the log says what changed and which live runs are
compatible with it.

Incompatible `.rwf` runs keep their old code. Incompatible Python runs are *parked* (blocked) until the code is
compatible again. This happens only in a single-node cluster, so that it never changes the code of a production cluster.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.machines.cluster import management
from raftoral.machines.records import runs
from raftoral.registry import catalog, catalog_changes
from raftoral.registry.definition import describe_changes
from raftoral.replay.checking.compatibility import Move
from raftoral.runtime.base.sealing import is_encrypted
from raftoral.system.loggers import OwnLogger

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftoral.ids import RunId
    from raftoral.registry.definition import Definition
    from raftoral.runtime.base.routing import Routing
    from raftoral.runtime.execution.replays.trials import Trials

log = OwnLogger("raftoral.dev")

LISTED_RUNS_MAX: Final = 10


class Edit(NamedTuple):
    """New code for a deployed version, with the ids of the compatible and incompatible live runs."""

    old: Definition
    new: Definition
    compatible: list[RunId]
    incompatible: list[RunId]

    def log_summary(self) -> None:
        """Log what changed and how it affects the live runs. The code that executes a run logs why it does not fit."""
        changed = (
            describe_changes(self.old, self.new)
            if self.old.kind == self.new.kind == "python"
            else ""
        )
        text = f"{self.new} has new code{changed and f' ({changed} changed)'}"
        if self.compatible:
            text += f"; live runs that continue with it: {len(self.compatible)}"
        if self.incompatible:
            listed = ", ".join(self.incompatible[:LISTED_RUNS_MAX]) + (
                ", ..." if len(self.incompatible) > LISTED_RUNS_MAX else ""
            )
            outcome = (
                "keep the old code"
                if self.old.kind == "rwf"
                else "are parked until the code is compatible"
            )
            text += f"; live runs that {outcome}: {listed}"
        log.log(logging.WARNING if self.incompatible else logging.INFO, "%s", text)


class Edits:
    """Detects edits to one node's workflows. Call all methods on the node's loop."""

    def __init__(self, routing: Routing, trials: Trials) -> None:
        self._routing = routing
        self._trials = trials

    def replaced_by(self, new: Definition) -> Definition | None:
        """Return the deployed definition that ``new`` would replace.

        The result is None if the cluster has several nodes, or if that version is not deployed with other code.
        """
        topology = self._routing.topology
        if len([*management.nodes(topology)]) > 1 or not catalog_changes.conflict(topology, new):
            return None
        return catalog.find(topology, new.name, new.version)

    async def check_live_runs(self, old: Definition, new: Definition) -> Edit:
        """Replay the live runs of a version on its new code, and sort them by compatibility."""
        edit = Edit(old, new, compatible=[], incompatible=[])
        # Read all histories first, since the runs change during the waits below.
        for run_id, stored in [*self._live_runs(new)]:
            history = (
                await self._routing.encryption.decrypt_events(stored)
                if is_encrypted(stored)
                else stored
            )
            # A trial replays a history on other code, and executes and stores nothing. A `Move` describes one. With
            # `replay_only`, it checks just the recorded history, and not what the code would do next.
            move = Move(run_id, history, replay_only=True)
            # A run also counts as incompatible if this node lacks the new code (`why_missing`).
            fits = not self._trials.why_missing(new) and (await self._trials.check(move, new)).fits
            (edit.compatible if fits else edit.incompatible).append(run_id)
        return edit

    def _live_runs(self, definition: Definition) -> Iterator[tuple[RunId, list[bytes]]]:
        """Yield the id and stored history of each live run of the definition's version."""
        for group in self._routing.started_groups():
            reader = self._routing.state(group)
            for run_id in runs.live_ids(reader):
                run = runs.find(reader, run_id)
                if run and (run.name, run.version) == (definition.name, definition.version):
                    yield run_id, runs.history(reader, run_id)
