"""`attention` and `raftoral.Alerts` in a `World`, the in-memory cluster in which tests run.

`Node.attention` lists the runs that need an operator, grouped by *cause*, such as "the step `charge` of `order` is
*held* until an operator resolves it". `Alerts` is a built-in workflow that gets a *report*, as a signal, when such a
cause appears or changes. A test should be able to check both without a node.

The rules for causes and reports are shared with real nodes, and this module only gathers their input from the world.

That input is a list of *rows*. Each has a cause, the number of its runs, and a few examples as (since when, run id):

    (Cause(kind="failed", workflow="order", version=1, step="charge", detail="Declined"), 40, [(1700, "order-7")])

Most rows come from *counters*: the stored state counts the runs that are failed, paused or held, by cause. The rows
about steps in progress come from each run's *owner*, the object in memory that executes it.
"""

from __future__ import annotations

from dataclasses import replace
from itertools import islice
from typing import TYPE_CHECKING

from raftoral.ids import Millis, RunId
from raftoral.interface.views import AttentionView, StandingView
from raftoral.machines.commands import CountRuns
from raftoral.machines.queues import queued_runs
from raftoral.machines.records import counters, held_steps, runs
from raftoral.machines.records.counters import DELAYED, Cause
from raftoral.machines.records.held_steps import HELD
from raftoral.machines.runs import held_runs
from raftoral.machines.schedules.scheduled_runs import live_ids
from raftoral.registry.definition import declared_errors
from raftoral.runtime.execution.driver.step_counts import attempt_states, pending_steps_of
from raftoral.runtime.monitoring.alerts import REPORT, Alerts, Watch
from raftoral.runtime.visibility import causes

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from raftoral.machines.records.runs import Run
    from raftoral.owner.core import RunOwner
    from raftoral.replay.waits import ComputeWait
    from raftoral.runtime.visibility.causes import CauseRow
    from raftoral.testing.world import World

COUNTED_AT_ONCE = 100
"""How many runs one `CountRuns` command adds to the counters."""


def attention_of(
    world: World,
    owners: Iterable[RunOwner],
    queue_of: Callable[[ComputeWait], str],
    selection: causes.Selection | None,
) -> AttentionView:
    """Return what needs attention in a world, whose live runs have these ``owners``.

    ``queue_of`` returns the queue of a pending activity call. ``selection`` limits the causes; None means no limit.
    """
    state = world.reader
    # The counters cannot be read until `CountRuns` commands have gone through all existing runs, a batch at a time.
    # `CURSOR` stores how far they are.
    while state.get(counters.CURSOR) != counters.ALL:
        world.propose(CountRuns(COUNTED_AT_ONCE))
    # The rows from the counters, and those of schedules that keep skipping their start times.
    rows = [*_stored_rows(world), *causes.skipping_rows(state)]
    # By run id, the message of the step that needs attention.
    messages: dict[str, str] = {}
    for owner in owners:
        run, steps = owner.run, _pending_steps(world, owner, queue_of)
        # The stored state does not show that a step keeps failing, waits for a signal, or is being cancelled. `need_of`
        # returns which of these applies, and to which step.
        if steps and (need := causes.need_of(run, steps)) is not None:
            kind, step = need
            messages[run.id] = step.message
            # Steps that keep failing with different errors are different causes.
            detail = step.error if kind == "failing" else ""
            cause = Cause(kind, run.name, run.version, step.name, detail)
            example = (step.since, run.id)
            rows.append((cause, 1, [example]))
    # Join the rows with equal causes, keep as many as one response may have, and turn them into the views that users
    # see. A view without a message borrows that of its first example run.
    merged = causes.merge_rows(rows, selection)
    views = [causes.view_of(*row) for row in causes.listed_rows(merged, selection)]
    views = [
        replace(each, message=each.message or _message(world, each.examples[0], messages))
        for each in views
    ]
    has_more = len(merged) > len(views)
    return AttentionView(views, has_more)


def _message(world: World, run_id: str, of_steps: dict[str, str]) -> str:
    """Return the text for an example run: the message of its step, or else the reason in its record."""
    run = runs.find(world.reader, RunId(run_id))
    return of_steps.get(run_id) or (run.reason if run else "")


def _stored_rows(world: World) -> Iterator[CauseRow]:
    """Yield the rows that come from the stored counters, such as those of failed, paused and held runs."""
    state = world.reader
    for cause, number in [*counters.causes(state)]:
        if cause.kind == HELD:
            # The counters have a held run under just one of its held steps. Suppose that this is `mail`, which has
            # failed, while `charge` is *in doubt*: it may or may not have been done. `held_cause` then replaces the
            # cause with one for `charge`. Runs with the same counter can thus get different causes, so each gets a row.
            for since, run_id in counters.runs_of(state, cause):
                listed_cause, example = causes.held_cause(state, cause, since, run_id)
                yield listed_cause, 1, [example]
            continue
        oldest = [*islice(counters.runs_of(state, cause), causes.EXAMPLES)]
        _, first_id = oldest[0]
        first = runs.find(state, RunId(first_id))
        if first is not None and not _is_expected(world, cause, first):
            yield cause, number, oldest


def _is_expected(world: World, cause: Cause, first: Run) -> bool:
    """Return whether a cause needs no operator, judging by ``first``, the oldest of its runs.

    That is so if the runs only wait for a free place in a queue or for their start time, or have failed with an error
    that their workflow declares, such as `OutOfStock`. A cause's ``detail`` is the reason of the pause, or the error.
    """
    if cause.kind == runs.PAUSED:
        # Two kinds of pause end without an operator:
        # - `TURN_REASON`: the run is no longer held, and its parent or schedule has yet to let it continue.
        # - `is_waiting`: the run waits for a place in a queue.
        return cause.detail == held_runs.TURN_REASON or queued_runs.is_waiting(first)
    # An `unstarted` run is only the record of a start that was refused. Its workflow's code never ran, so the errors
    # that the workflow declares do not excuse it.
    if cause.kind == runs.FAILED and not first.unstarted:
        return cause.detail in declared_errors(world.definition_of(first.id))
    # A delayed run waits for its start time.
    return cause.kind == DELAYED


def _pending_steps(
    world: World, owner: RunOwner, queue_of: Callable[[ComputeWait], str]
) -> list[StandingView]:
    """Return the steps for which a run is waiting, with the state of their attempts."""
    run, pending = owner.run, pending_steps_of(owner.replay)
    # By path, what the owner knows of a step's attempts, such as the last error, as fields of `StandingView`.
    attempted = {
        each.path: each._asdict() for each in attempt_states(pending, owner.attempted, queue_of)
    }
    times, steps = world.times(run.id), []
    # `unattended` marks a wait for a signal that no person has to send, and `cancelling` a step for which the run's
    # cancellation is waiting.
    for path, kind, name, line, position, unattended, cancelling in pending:
        # The step has waited since the event at `position` in the history. `times` has the time of each stored event.
        # If the owner's replay is ahead of those, take the last one.
        since = times[min(position, len(times) - 1)]
        step = StandingView(
            path, kind, name, line, since, unattended=unattended, cancelling=cancelling
        )
        # `first_hold` is set only if some step of the run waits for an operator, which saves the lookup otherwise.
        hold = held_steps.find(world.reader, run, path) if run.first_hold else None
        if hold is not None and not hold.has_ended:
            # `in_doubt` means that an attempt may have done the work.
            step = replace(step, held="unknown" if hold.in_doubt else "failed")
        steps.append(replace(step, **attempted.get(path, {})))
    return steps


class WorldAlerts:
    """Checks the causes for each `Alerts` of a world's registry whenever the world is idle, and sends the reports."""

    def __init__(
        self, world: World, attention: Callable[[causes.Selection], AttentionView]
    ) -> None:
        self._world, self._attention = world, attention
        # A `Watch` remembers what has been reported to one `Alerts`, and decides which reports are due.
        self._watches = [
            Watch(each) for each in world.registry.declared_workflows() if isinstance(each, Alerts)
        ]

    def send_reports(self) -> bool:
        """Send the reports that are due. Return False if there are none."""
        world, has_sent = self._world, False
        for watch in self._watches:
            # Each open alert is a live run of the `Alerts` workflow, whose id starts with the watch's prefix. The
            # signal starts that run if there is none.
            open_ids = {*live_ids(world.reader, watch.prefix)}
            for report in watch.reports(
                self._attention(watch.selection), sorted(open_ids), world.clock
            ):
                world.signal(report.id, REPORT, report, start=watch.alerts)
                watch.on_sent(report, world.clock)
                has_sent = True
        return has_sent

    def wake_times(self) -> list[Millis]:
        """Return the future times at which an alert is cleared."""
        times = (at for watch in self._watches for at in watch.clear_times())
        return [Millis(at) for at in times if at > self._world.clock]
