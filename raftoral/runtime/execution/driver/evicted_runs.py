"""What a node keeps in memory of a live run that is not in its cache."""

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
    waiting_for: str
    pending_steps: tuple[PendingStep, ...]
    attempts: tuple[AttemptState, ...]
    progress: tuple[Progress, ...]
    is_failing: bool
    """Whether its Python code is failing. The release check cannot see that in the history."""
    missing_fields: tuple[str, ...] = ()

    @staticmethod
    def unpacked(owner: NodeId, fields: tuple[Any, ...]) -> EvictedRun:
        """Return the summary whose other ``fields`` were stored as plain tuples."""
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
        """Return the summary after a change of the owner, which outdates it if the run has attempts."""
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
    """Return an equal tuple that other runs already have: often only their arguments differ."""
    return steps


@lru_cache(1024)
def _shared_attempts(attempts: tuple[AttemptState, ...]) -> tuple[AttemptState, ...]:
    return attempts
