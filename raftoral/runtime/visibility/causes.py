"""Builds and merges the causes that `raftoral attention` lists, on a node and in the engine for tests.

A payment provider is down, and 4,000 orders keep failing at the step `charge`. An operator needs one line for that, and
not 4,000. A *cause* is such a shared reason: a kind, a workflow and its version, a step, and an error. Each Raft group
and each node reports its own runs as a `CauseRow`:

    (Cause("failing", "order", 3, "charge", "Timeout"), 1300, [[1767225600000, "order-7"], ...])

`raftoral.runtime.visibility.counts` collects the rows. This module merges those with the same cause, sorts them by
urgency, and adds the filter that selects their runs.

It also finds the causes that a group's stored counts do not show:

- `need_of` judges a live run by its pending steps.
- `held_cause` is for a run with a *held* step, one that waits for an operator's decision. Such a step is *in doubt* if
  it may or may not have taken effect, which is the more urgent case.
- `skipping_rows` reports the schedules that cannot start their runs.
"""

from __future__ import annotations

from dataclasses import replace
from itertools import groupby, islice
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias

from raftoral.ids import RunId
from raftoral.interface.explanations import (
    CAUSE_KINDS,
    awaited_signals,
    failing_steps,
    literal,
    main_step,
)
from raftoral.interface.views import CauseView
from raftoral.machines import keyspace
from raftoral.machines.records import held_steps, runs
from raftoral.machines.records.counters import DELAYED, OVERDUE, UNREAD, Cause
from raftoral.machines.records.held_steps import HELD, IN_DOUBT
from raftoral.machines.schedules import schedules
from raftoral.machines.schedules.skips import SKIPPING
from raftoral.replay.display.describe import last_key
from raftoral.replay.effects.definitions import ALERTS_PREFIX
from raftoral.runtime.execution.replays.replay_errors import without_commands

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from raftoral.interface.views import StandingView
    from raftoral.kv import Reader

CAUSES_MAX: Final = 100
"""The maximum number of causes in a response; for a `Selection`, of each kind."""
EXAMPLES: Final = 5
"""How many of its oldest runs are listed for each cause."""

CauseRow: TypeAlias = tuple[Cause, int, list[Any]]
"""A cause, its number of runs, and the [time, id] pairs of the oldest ones."""

_STATUS_OF_CAUSE: Final = {
    "failing": runs.RUNNING,
    "cancelling": runs.RUNNING,
    "waits": runs.RUNNING,
    OVERDUE: runs.CANCELLED,
    DELAYED: runs.PAUSED,
}
"""The status of the runs with each kind of cause. The kinds that are missing here, such as "failed", are statuses.

`OVERDUE` runs were cancelled by their time limit, and `DELAYED` ones have yet to start.
"""


class Selection(NamedTuple):
    """The causes for which one `raftoral.Alerts` notifies a person. Empty ``workflows`` select all workflows.

    The built-in workflows that send the alerts are never selected.
    """

    kinds: list[str]
    workflows: list[str]


def is_selected(cause: Cause, selection: Selection | None) -> bool:
    """Return whether a cause is in a selection. None stands for all."""
    if selection is None:
        return True
    kinds, workflows = selection
    is_of_workflow = not workflows or cause.workflow in workflows
    return cause.kind in kinds and is_of_workflow and not cause.workflow.startswith(ALERTS_PREFIX)


def listed_rows(merged: list[CauseRow], selection: Selection | None) -> list[CauseRow]:
    """Return as many of the merged rows as a response may have."""
    # With a selection, each kind has its own limit, so that many causes of one kind cannot hide another kind.
    return merged[:CAUSES_MAX] if selection is None else _first_of_each_kind(merged, CAUSES_MAX)


def _first_of_each_kind(rows: Iterable[CauseRow], limit: int) -> list[CauseRow]:
    """Return the first ``limit`` rows of each kind. The rows must be sorted by kind."""
    by_kind = groupby(rows, key=lambda row: row[0].kind)
    return [row for _, same in by_kind for row in islice(same, limit)]


def need_of(run: runs.Run, steps: list[StandingView]) -> tuple[str, StandingView] | None:
    """Return the kind of cause that only a replay shows for a live run, and its step; None if it has none.

    ``steps`` are the run's pending steps. The kind is "cancelling" if a cancelled step has yet to end, "failing" if a
    step keeps failing, and "waits" if the run waits for a signal from a person.
    """
    first = _step_to_show(steps)
    # The group itself counts the runs that are paused, blocked or held, so they must not be counted here again.
    if run.status != runs.RUNNING or first.held:
        return None
    # `run.held` is set while the run waits for a held step, which may be that of a child. It then needs an operator,
    # and is not merely slow to cancel.
    if first.cancelling and not run.held:
        return "cancelling", first
    # With `unattended`, the workflow has declared that no person has to send the signal.
    if failing_steps(steps) or (awaited_signals(steps) and not first.unattended):
        return "failing" if first.error else "waits", first
    return None


def _step_to_show(steps: list[StandingView]) -> StandingView:
    """Return the pending step that tells an operator most about a run."""
    # `main_step` picks a held, cancelled or failing step, else a wait for a signal, else the oldest step.
    step = main_step(steps)
    # A sleep that the workflow has not named has just "sleep" as the last key of its path. It may only be the timeout
    # of a wait for an update (a request from outside), which then says more.
    is_unnamed_sleep = step.kind == last_key(step.path) == "sleep"
    if is_unnamed_sleep:
        return next((each for each in steps if each.kind == "update"), step)
    return step


def held_cause(
    state: Reader, cause: Cause, since: int, run_id: str
) -> tuple[Cause, tuple[int, str]]:
    """Return the cause of a held run, and its ``(time, id)`` pair.

    ``cause`` and ``since`` come from the group's index. If the run has a step in doubt, the first such step replaces
    them.
    """
    hold = held_steps.first_in_doubt(state, RunId(run_id))
    if hold is None:
        return cause, with_hold_time(state, since, run_id)
    in_doubt = cause._replace(step=hold.activity, detail=hold.error, in_doubt=True)
    return in_doubt, (hold.since, run_id)


class _CachedCause(NamedTuple):
    """A result of `held_cause`, with a hash of what it was computed from."""

    inputs_hash: int
    result: tuple[Cause, tuple[int, str]]


class HeldCauses:
    """A cache for `held_cause`, which scans a run's held steps.

    With `raftoral.Alerts`, a node needs the cause of each held run every few seconds.
    """

    RUNS_MAX: Final = 50_000

    def __init__(self) -> None:
        self._known: dict[str, _CachedCause] = {}

    def of(
        self, state: Reader, cause: Cause, since: int, run_id: str
    ) -> tuple[Cause, tuple[int, str]]:
        """Return `held_cause`. A run's held steps change only with its record, so an equal record means no change."""
        inputs_hash = hash((state.get(keyspace.record_key(RunId(run_id))), cause, since))
        known = self._known.get(run_id)
        if known is None or known.inputs_hash != inputs_hash:
            if len(self._known) >= self.RUNS_MAX:
                self._known.clear()
            result = held_cause(state, cause, since, run_id)
            known = self._known[run_id] = _CachedCause(inputs_hash, result)
        return known.result


def skipping_rows(state: Reader) -> Iterator[CauseRow]:
    """Yield a row for each schedule of a group that keeps skipping its times, because an earlier run has not ended.

    The row's example is that run. Its ``step`` is the schedule's id, and its ``detail`` the number of skipped times.
    """
    for schedule, skipped, run_id in schedules.skipping(state):
        spec = schedule.plan
        cause = Cause(SKIPPING, spec.name, spec.version, schedule.id, str(skipped.times))
        yield cause, 1, [(skipped.since, run_id)]


def view_of(cause: Cause, number: int, oldest: list[Any]) -> CauseView:
    """Return the view of a row. Most messages come from an example run, and are left for the caller to add."""
    kind, workflow, version, step, detail, *_ = cause
    # For the other kinds, `detail` is no error, but for example the reason of a pause.
    error = detail if kind in ("failed", "failing", HELD, IN_DOUBT) else ""
    ids = [run_id for _, run_id in oldest]
    since, _ = oldest[0]
    view = CauseView(
        kind, workflow, version, step, error, number, ids, since, _where_of(cause, error)
    )
    message = ""
    if kind == SKIPPING:
        message = f"{detail} in a row, because its last run has not ended. End that run, and set `cancel_after`"
    elif kind == UNREAD:
        # An event was published to a topic under some key, and was dropped before any subscriber read it. Each key has
        # a built-in run that keeps its events, and that run is the row's example.
        message = (
            "its key is in the id. Handle it by hand, and `raftoral delete` that id once its run has completed, which "
            "is when the key has no subscriber and no kept event"
        )
    return replace(view, message=message, in_doubt=cause.in_doubt or kind == IN_DOUBT)


def with_hold_time(state: Reader, indexed_at: int, run_id: str) -> tuple[int, str]:
    """Return when a run's first held step was held, and the run's id.

    ``indexed_at``, the time in the index, is only the fallback, because moving the run to another version renews it.
    """
    run = runs.find(state, RunId(run_id))
    hold = None if run is None else next(held_steps.listed(state, run), None)
    return indexed_at if hold is None else hold.since, run_id


def _where_of(cause: Cause, error: str) -> str:
    """Return the filter that selects the runs of a cause, such as ``workflow == "order" and version == 3 and ...``."""
    kind, workflow, version, step, *_ = cause
    if kind == SKIPPING:
        # For this kind, `step` is the id of the schedule, which is the parent of the runs that it starts.
        return f"parent == {literal(step)}"
    if kind == UNREAD:
        return f"workflow == {literal(workflow)}"
    equal: dict[str, Any] = {"workflow": workflow, "version": version}
    if kind == HELD:
        equal |= {"held": True, "step": step}
    elif kind == IN_DOUBT:
        equal["held"] = True
    elif kind == "failed":
        equal |= {"status": kind, "step": step, "error": error}
    else:
        equal["status"] = _STATUS_OF_CAUSE.get(kind, kind)
        if step:
            equal["step"] = step
        if kind == OVERDUE:
            equal["overdue"] = True
    where = " and ".join(f"{name} == {literal(value)}" for name, value in equal.items())
    # A filter has no field for "delayed", but only such runs have a time in `starts`.
    return f"{where} and starts > 1970-01-01T00:00Z" if kind == DELAYED else where


def merge_rows(rows: list[CauseRow], selection: Selection | None = None) -> list[CauseRow]:
    """Merge the selected rows that have the same cause, and sort them by urgency."""
    by_cause: dict[Cause, CauseRow] = {}
    for stored, number, oldest in rows:
        # The reason why a run is blocked may end with a command for the operator, which contains the run's id. Cut that
        # off, or each run would have a cause of its own.
        cause = stored._replace(detail=without_commands(stored.detail))
        _, total, examples = by_cause.get(cause, (cause, 0, []))
        oldest_first = sorted([*examples, *map(list, oldest)])
        by_cause[cause] = cause, total + number, oldest_first[:EXAMPLES]
    selected = (row for cause, row in by_cause.items() if is_selected(cause, selection))
    # One more than the limit, so that the caller can tell that some are left out.
    return _first_of_each_kind(sorted(selected, key=_urgency), CAUSES_MAX + 1)


def _urgency(row: CauseRow) -> tuple[Any, ...]:
    """Return the sort key of a row: by kind, then steps in doubt first, then the most runs, then the oldest."""
    cause, number, oldest = row
    return CAUSE_KINDS.index(cause.kind), not cause.in_doubt, -number, oldest
