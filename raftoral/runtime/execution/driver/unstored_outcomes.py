"""Keeps on disk the results that a stopping node could not commit, and proposes them after its next start.

The nodes of a cluster are stopped one after the other. The last one finishes a charge when its Raft group has no
majority any more, so the result cannot be committed. If the node dropped it, the card would be charged again after the
restart. So:

1. At the stop, `UnstoredOutcomes.keep` writes one *row* for each such step to the node's data folder. The row has the
   event with the result, encrypted if the run is. If the stop has interrupted the attempt, the row has no event, and
   only keeps the step from being repeated blindly (`raftoral.owner.stops`).
2. After the start, `UnstoredOutcomes.restore` hands the rows back to their run, which proposes them.

A row applies only while this node still *owns* (executes) the run, and the step is in the same state as at the stop.
Otherwise the step has been dealt with meanwhile, and the row is dropped.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple

from raftoral.errors import RaftoralError
from raftoral.ids import RunId
from raftoral.replay.waits import ComputeWait

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from raftoral.machines.records.runs import Run
    from raftoral.runtime.execution.driver.driver import CachedRun


class _Row(NamedTuple):
    path: str
    """The step's name within its run."""
    state: list[int]
    """See `_state_of`."""
    event: bytes
    """The encoded event of the attempt's outcome. Empty if the attempt was interrupted."""


def _state_of(run: Run, wait: ComputeWait) -> list[int]:
    """Return what changes when a step fails or is resolved, its run is retried, or a new run takes that id."""
    # A retry changes `generation`, an operator's decision on the step changes `since`, and a failure changes
    # `not_before`, the time of the next attempt.
    return [run.started_at, run.generation, wait.since, wait.not_before or 0]


class UnstoredOutcomes:
    """The outcomes of one group that are not committed yet, with one row for each step.

    They are kept in one record of the node's folder. ``stored`` is its content at the start, and ``write`` replaces it.
    The content is ``[[run id, [row, ...]], ...]``.
    """

    def __init__(
        self, stored: Iterable[list[Any]] = (), write: Callable[[list[Any]], None] = lambda _: None
    ) -> None:
        self.by_run: dict[RunId, list[_Row]] = {
            RunId(run_id): [_Row(*row) for row in rows] for run_id, rows in stored
        }
        self._write = write

    async def keep(self, cache: Iterable[CachedRun]) -> None:
        """At a stop, write what these runs have not committed, and keep the rows of an earlier stop that still wait."""
        rows = dict(self.by_run)
        for cached in [*cache]:
            # `core` is the run's state machine. `unstored_ends` gives each pending step (`wait`) whose attempt has
            # ended, with its uncommitted event, or with an empty one if the stop has cut the attempt off.
            run, vault, own = cached.core.run, cached.vault, []
            for wait, event in cached.core.unstored_ends():
                state, stored = _state_of(run, wait), event
                # Only an encrypted run has a `vault`. Encrypt the event as for the run's history; the other two
                # arguments say which values stay readable there.
                if event and vault is not None:
                    stored = b""  # If the encryption fails, the attempt counts as cut off.
                    with suppress(RaftoralError):
                        stored = await vault.sealer.seal_event(event, run.search, vault.readable)
                own.append(_Row(wait.path, state, stored))
            if own:
                rows[cached.id] = own
        if rows != self.by_run:
            self.by_run = rows
            self._save()

    def restore(self, cached: CachedRun) -> bool:
        """Pass a run's rows to its state machine, which proposes them. Return False while they are being decrypted."""
        core, vault = cached.core, cached.vault
        # The run is not replayed on this node, or the node does not own it. Keep its rows for a later call, or until
        # the caller drops them.
        if core.replay is None or not core.is_owner:
            return True
        rows = self.by_run[cached.id]
        if vault is not None and not vault.ensure_decrypted(e.event for e in rows if e.event):
            return False
        is_pending = False
        for path, state, event in rows:
            wait = core.replay.waits.get(path)
            # The step is still a pending call of an activity, in the same state. `vault.event` gives the plaintext.
            if isinstance(wait, ComputeWait) and _state_of(core.run, wait) == state:
                core.restore_end(wait, vault.event(event) if event and vault else event)
                is_pending = True
        # The rows stay until their steps have moved on, since the node may stop again before they commit.
        if not is_pending:
            self.drop([cached.id])
        return True

    def drop(self, run_ids: list[RunId]) -> None:
        """Forget the rows of these runs.

        The record on disk is not rewritten each time, since `restore` ignores outdated rows. But rows contain the
        application's results, which should not stay on disk, so the record is emptied when no row is left.
        """
        for run_id in run_ids:
            del self.by_run[run_id]
        if run_ids and not self.by_run:
            self._save()

    def _save(self) -> None:
        self._write([[run_id, [[*row] for row in rows]] for run_id, rows in self.by_run.items()])
