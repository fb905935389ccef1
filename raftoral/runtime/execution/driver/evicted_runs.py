"""What a node keeps in memory of a live run that is not in its cache.

A node may own a million runs, and keeps the generators of only a few thousand. The others are *evicted* (`eviction`).
When an operator lists the runs with what each is waiting for, replaying them all would take far too long. So an evicted
run leaves an `EvictedRun` behind, which has what such views show.

A million orders that await the same signal have equal summaries. So summaries are interned: `evicted_run` returns the
same tuple for equal fields, and such a run costs one entry in a dict.
"""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING, Any, NamedTuple

from raftoral.replay.progress import Progress
from raftoral.runtime.execution.driver.step_counts import AttemptState, PendingStep

if TYPE_CHECKING:
    from raftoral.ids import NodeId


class EvictedRun(NamedTuple):
    """The summary that is kept for a live run that is not in the cache."""

    owner: NodeId
    """The node that executes the run."""
    waiting_for: str
    """What the run waits for, in words. Empty if that is unknown, as for a run that this node has not replayed."""
    pending_steps: tuple[PendingStep, ...]
    attempts: tuple[AttemptState, ...]
    """The attempt number and the last error of each pending activity."""
    progress: tuple[Progress, ...]
    """For each pending `ForEach`, how many of its items are done, have failed, and so on."""
    is_failing: bool
    """Whether its Python code has failed, has stopped at a bug, or is compensating or cleaning up.

    Before a node accepts edited code, it replays the live runs on that code. This flag keeps the check from blaming the
    edit for a failure that had begun already.
    """
    missing_fields: tuple[str, ...] = ()
    """The fields of its stored objects that this node's classes lack, and do not declare as removed."""

    @staticmethod
    def unpacked(owner: NodeId, fields: tuple[Any, ...]) -> EvictedRun:
        """Rebuild a summary from the run's replicated record, where it is kept to spare the next owner a replay.

        ``fields`` has all fields but the owner, as plain tuples.
        """
        waiting_for, steps, attempts, progress, is_failing, missing_fields = fields
        return evicted_run(
            owner,
            waiting_for,
            tuple(map(PendingStep._make, steps)),
            tuple(map(AttemptState._make, attempts)),
            tuple(map(Progress._make, progress)),
            is_failing,
            missing_fields,
        )

    def with_owner(self, owner: NodeId) -> EvictedRun:
        """Return the summary for a new owner.

        The new owner makes its own attempts, so a summary that describes attempts is outdated, and is left empty.
        """
        # `self[1:]` is every field after `owner`.
        return evicted_run(owner) if self.attempts else evicted_run(owner, *self[1:])


@lru_cache(4096)
def evicted_run(
    owner: NodeId,
    waiting_for: str = "",
    pending_steps: tuple[PendingStep, ...] = (),
    attempts: tuple[AttemptState, ...] = (),
    progress: tuple[Progress, ...] = (),
    failing: bool = False,
    missing_fields: tuple[str, ...] = (),
) -> EvictedRun:
    """Return an `EvictedRun`, shared between all runs with the same summary."""
    return EvictedRun(
        owner,
        waiting_for,
        _shared_steps(pending_steps),
        _shared_attempts(attempts),
        progress,
        failing,
        missing_fields,
    )


@lru_cache(1024)
def _shared_steps(steps: tuple[PendingStep, ...]) -> tuple[PendingStep, ...]:
    """Return the first equal tuple that the cache has seen, so that summaries which differ elsewhere share it."""
    return steps


@lru_cache(1024)
def _shared_attempts(attempts: tuple[AttemptState, ...]) -> tuple[AttemptState, ...]:
    """Like `_shared_steps`."""
    return attempts
