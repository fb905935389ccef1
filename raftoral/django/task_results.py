"""Reads the state of a Django task for `get_result`.

`enqueue` writes a row into the *outbox*, a table in the project's database, and a node later starts a run for it. So
the state is in one of three places:

    the row is not delivered, and the task has not started   READY; no node is needed
    the run's history has a recorded outcome                 SUCCESSFUL or FAILED, as that outcome says
    otherwise                                                the run's error, or the attempt that is in progress

The run's main step is an activity that calls the task's function. While an attempt of it runs, it reports the outcome
so far in its *heartbeat*. At the end it records the final outcome in the run's history. An `Outcome` is a dict, in
which a missing status means READY.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, cast

from raftoral.api import roles
from raftoral.codec import unpack
from raftoral.convert import EXACT_VALUES
from raftoral.django.database import Database
from raftoral.django.nodes import node
from raftoral.django.task_runs import outcomes
from raftoral.django.task_runs.calls import Call, is_enqueued
from raftoral.django.task_runs.outcomes import READY, RUNNING, Outcome
from raftoral.errors import ResultExpired, Unavailable, UnknownRun, WorkflowFailed
from raftoral.replay import history
from raftoral.transactions import task_rows
from raftoral.values import instant_of
from raftoral.values.labels import DJANGO_TASK

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftoral.interface.views import RunView


def read(run_id: str, database: str) -> tuple[Call, Outcome] | None:
    """Return a task's call and its outcome so far; None if there is no such task. Raises `Unavailable`."""
    row = task_rows.undelivered(Database(database), run_id)
    as_waiting = None if row is None else _waiting_task(row.payload)
    # A node marks a row as delivered only after it has started the run. So an undelivered row can belong to a task that
    # `has_started`, and then the node knows more.
    if as_waiting is not None and row is not None and not row.has_started:
        return as_waiting
    try:
        view = node.show(run_id)
        # Every task is a run of this one workflow, so a run of another workflow is no task.
        if view.name != DJANGO_TASK:
            return None
        # Retrying a run gives it a new history, with the next *generation* number. That may have happened since `show`,
        # so ask for the history that the view describes.
        stored = node.history(run_id, generation=view.generation)
    except UnknownRun, ResultExpired:  # The cluster has no such run, but the row may be waiting.
        return as_waiting
    except Unavailable:
        # A test that has started no node cannot have delivered any task, so the id is unknown.
        if roles.is_testing():
            return None
        raise
    events = [*map(history.decode, stored.events)]
    call = _call_of(cast("history.RunStarted", events[0]).input)
    # Anyone who may start runs could have started this one. `is_enqueued` checks that `enqueue` has signed it.
    return (call, _outcome_of(view, events, stored.times)) if is_enqueued(run_id, call) else None


def _waiting_task(payload: bytes) -> tuple[Call, Outcome] | None:
    """Return the call in an outbox row's payload, with the outcome READY; None if only a node can read it.

    The payload is the run's input, a dict. But after a restore from a backup, a row may be undelivered again with its
    payload encrypted, and that unpacks to no dict.
    """
    input = unpack(payload)
    return (_call_of(input), Outcome()) if isinstance(input, dict) else None


def _call_of(input: Any) -> Call:
    """Rebuild the `Call` from the stored input of a task's run."""
    call: Call = EXACT_VALUES.read(input["call"], Call)
    return call


def _outcome_of(view: RunView, events: Sequence[history.Event], times: Sequence[int]) -> Outcome:
    """Return a task's outcome so far, from its run and the ``events`` of its history, with their ``times``."""
    outcome_name = outcomes.part_name(view.generation)
    for event in events:
        # The task has finished, and has recorded its outcome under this name.
        if isinstance(event, history.Remembered) and event.part == outcome_name:
            return cast("Outcome", event.value)
    from_history = _outcome_at_start(events, times)
    # The run has failed before the task recorded an outcome, as when an operator ends it.
    if view.error is not None:
        outcome = outcomes.failed(from_history, WorkflowFailed(view.error.name, view.error.message))
        return outcome | Outcome(finished_at=instant_of(view.ended_at or 0).isoformat())
    if not view.attempts:
        return from_history
    # `attempts` describes the pending steps, and this run has one at a time.
    attempt = view.attempts[0]
    from_heartbeat = cast("Outcome", attempt.heartbeat or {})
    # The task is not running while its step waits: in its `queue`, for a thread or process (`waits_for`), for its next
    # attempt (`next_ms`), or for an operator ("parked").
    if attempt.queue or attempt.waits_for or attempt.next_ms or view.status == "parked":
        return from_heartbeat | Outcome(status=READY)
    return from_heartbeat or from_history


def _outcome_at_start(events: Sequence[history.Event], times: Sequence[int]) -> Outcome:
    """Return a RUNNING outcome if the history shows that the task has started, and otherwise an empty one.

    The heartbeat has the exact times and the worker, but is sent only every 2 s. This stands in until then.
    """
    for event, at in zip(events, times, strict=True):
        # The node records this event before the first attempt of a queued step. With `attempt` 0, it announces none.
        if isinstance(event, history.AttemptClaimed) and event.attempt:
            claimed_at = instant_of(at).isoformat()
            return Outcome(
                status=RUNNING,
                started_at=claimed_at,
                last_attempted_at=claimed_at,
                worker_ids=[outcomes.UNKNOWN_WORKER],
            )
    return Outcome()
