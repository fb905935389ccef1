"""What an executor knows about its live runs without loading one, whether they are cached or evicted.

An operator asks why `order-1` makes no progress. Its history shows only that the step `charge` has no result. That the
step waits for a thread, or that the workers are all busy, is known only in the memory of the run's owner. These
functions read that for views and metrics, and change nothing.

The *executor* is the part of a node that drives the runs of one Raft group. ``core`` is the state machine of one run,
and ``core.replay.waits`` has the steps on which its code is blocked. An *attempt* is one call of a step's activity.

A *cached* run has its replay and its attempts in memory. Of an *evicted* run, there is only a summary (`evicted_runs`).
A step is identified by its ``path`` in its run. Before its attempt, it may need a *slot permit*: a reservation of room
on a worker, or in this node's pool of threads or processes (`raftoral.runtime.execution.slot_permits`).
"""

from __future__ import annotations

from collections import Counter
from operator import attrgetter
from typing import TYPE_CHECKING

from raftoral.replay.waits import ComputeWait
from raftoral.runtime.execution.driver.step_counts import attempt_states
from raftoral.runtime.execution.remote.backlogs import TakerPermit
from raftoral.runtime.execution.remote.sessions import RemoteJob
from raftoral.runtime.execution.slot_permits import SlotPermit

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftoral.ids import NodeId, RunId
    from raftoral.runtime.execution.driver.driver import CachedRun
    from raftoral.runtime.execution.driver.executor import Executor
    from raftoral.runtime.execution.driver.step_counts import AttemptState, PendingStep


def owners(executor: Executor) -> Counter[NodeId]:
    """Return the number of live runs that each node owns."""
    evicted_owners = Counter(map(attrgetter("owner"), executor.evicted.values()))
    return evicted_owners + Counter(each.core.run.owner for each in executor.cached.values())


def attempts(
    executor: Executor, run_id: RunId, steps: Sequence[PendingStep]
) -> Sequence[AttemptState]:
    """Return the states of the activities among a run's pending ``steps``."""
    if (cached := executor.cached.get(run_id)) is not None:
        return attempt_states(steps, cached.core.attempted, executor.queue_of)
    return executor.evicted[run_id].attempts if steps else ()


def waits_for(executor: Executor, run_id: RunId, path: str, *, is_due: bool = True) -> str:
    """Return what a step needs before it can start, such as "worker" or "thread", or an empty string.

    Pass ``is_due=False`` for a step whose next attempt is not due yet, as during a backoff. Such a step would not start
    on any node, so it is not reported as waiting for another one just because this node is leaving.
    """
    cached = executor.cached.get(run_id)
    # The run must move first: this node cannot run the step, or it is leaving and does not start the step.
    if cached is not None and (
        cached.core.is_unrunnable(path) or (is_due and _is_left_to_next_owner(cached, path))
    ):
        return "node that can run it"
    slot_permit = None if cached is None else cached.permits.get(path)
    # A step that has requested a slot permit has no attempt yet. It waits for a worker, a thread or a process, with two
    # exceptions. If the permit is granted, there is room. And a step in `backlog.queued` is held up by the limits of a
    # queue that the application has declared, and not by a lack of room.
    if isinstance(slot_permit, SlotPermit) and not (
        slot_permit.is_granted or slot_permit in slot_permit.backlog.queued
    ):
        return slot_permit.waits_for
    attempt = None if cached is None else cached.attempts.get(path)
    # An attempt may still wait too, as when no worker has fetched it yet.
    return "" if attempt is None else attempt.waits_for


def _is_left_to_next_owner(cached: CachedRun, path: str) -> bool:
    """Return whether this node leaves a step's next attempt to the next owner, because it is stopping or leaving."""
    core = cached.core
    wait = core.replay.waits.get(path) if core.replay and core.is_owner else None
    # No attempt is to start: the pending step calls no activity, or waits for an operator (`is_held`), or is already in
    # progress.
    if not isinstance(wait, ComputeWait) or wait.is_held or core.is_in_flight(path):
        return False
    # `core.held` is unrelated to `wait.is_held`: a node that is leaving or stopping sets it, to start no step of this
    # run. A stop that waits long for some activities lets other steps go on. It then bars only those activities, which
    # are in `held_activities`.
    return core.held or wait.effect.call.activity in core.held_activities


def taker_of(executor: Executor, run_id: RunId, path: str) -> str:
    """Return the name of the worker or node that runs a remote step, or an empty string."""
    cached = executor.cached.get(run_id)
    attempt = None if cached is None else cached.attempts.get(path)
    job = None if attempt is None else attempt.job
    # A `RemoteJob` is an attempt for another process. It has a `session` once a worker or node has fetched it.
    return job.session.name if isinstance(job, RemoteJob) and job.session else ""


def wait_reason(executor: Executor, run_id: RunId, path: str) -> str:
    """Return why a step waits for a worker, or an empty string if it does not."""
    if waits_for(executor, run_id, path) != "worker":
        return ""
    cached = executor.cached[run_id]
    # The step waits for its slot permit, or has that and an attempt which no worker has fetched yet.
    slot_permit = cached.permits.get(path) or cached.attempts[path].permit
    # A `TakerPermit` is the slot permit for a worker or another node. Its `backlog` has the steps that wait with it.
    return slot_permit.backlog.wait_reason() if isinstance(slot_permit, TakerPermit) else ""


def missing_fields(executor: Executor, run_id: RunId) -> list[str]:
    """Return the stored fields that a run's code lacks, and does not declare as removed.

    For example, the history has an ``Order`` with a ``coupon``, and after a rollback the class has no such field.
    """
    if (evicted := executor.evicted.get(run_id)) is not None:
        return [*evicted.missing_fields]
    cached = executor.cached.get(run_id)
    # The replay notes in `left_out` the stored fields for which its classes had no place.
    left_out = cached and cached.core.replay and cached.core.replay.left_out
    return [*left_out.undeclared] if left_out else []


def waiting_for(executor: Executor, run_id: RunId) -> str:
    """Describe what a run is waiting for. Return an empty string if it is not waiting or that is unknown."""
    if (cached := executor.cached.get(run_id)) is not None:
        return cached.core.waiting_for()
    evicted = executor.evicted.get(run_id)
    return "" if evicted is None else evicted.waiting_for
