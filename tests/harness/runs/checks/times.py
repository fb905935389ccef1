"""Times: no run starts before its delay ends, and a time limit cancels only a run that had all its time."""

from __future__ import annotations

from itertools import pairwise

from raftoral.replay.history import CancelRequested, Paused, RunEnded, RunStarted
from tests.harness.runs.record import is_within

NOTICED_MS = 100
"""How long a group may take to notice that a run needs an operator."""


def no_run_starts_early(record):
    """Before its time, a delayed run calls no service, and its history has only what callers have done."""
    for run, due in record.due_at.items():
        is_replaced = record.with_start(run) or record.accepted(None, "reuse_id")
        if not record.tally.judges(started_by_a_message=is_replaced):
            continue
        due -= record.slack_ms
        for call in record.services.calls:
            if is_within(call.run, run) and call.started < due:
                yield "limits/a run starts early", f"{run} calls {call.service}"
        for history in record.histories.get(run, ()):
            for at, event in history.timed():
                if at < due and not _is_without_code(event):
                    yield "limits/a run starts early", f"{run} has {event}"


def _is_without_code(event):
    is_stopped = isinstance(event, RunEnded) and event.status in ("cancelled", "terminated")
    is_of_retry = type(event).__name__ in ("Resumed", "LimitsRenewed")
    return is_stopped or is_of_retry or isinstance(event, RunStarted | Paused | CancelRequested)


def _needs_operator(views, run):
    """Return whether lists show that a run, or a descendant that it awaits, is parked, paused or held."""
    if (view := views.get(run)) is None:
        return False
    is_paused = view.status == "paused" and not (view.queue or view.turn or view.delayed)
    if view.status == "parked" or is_paused or any(not each.ended for each in view.holds):
        return True
    calls = [f"/{each.path}" for each in view.standing if each.kind == "call"]
    children = (each.id for each in views.values() if each.parent == run)
    return any(_needs_operator(views, each) for each in children if each.endswith((*calls,)))


def _limit_ms(record, run):
    if run.startswith("s@"):
        return int(record.story["schedule"]["cancel_after"].removesuffix("s")) * 1000
    return record.story["runs"][int(run[1:])]["limit"] * 1000


def a_time_limit_spares_runs_that_wait_for_an_operator(record):
    """A run is cancelled only if it has needed no operator, and has not been delayed, for its whole time limit."""
    overdue = [each for each in record.accepted(None, "cancel") if "overdue" in each.action]
    for cancel in record.tally.judged(overdue):
        since = cancel.started - _limit_ms(record, cancel.run) + record.slack_ms
        if since < record.due_at.get(cancel.run, 0):
            yield "limits/a time limit ends early", cancel.run
        until = cancel.started - record.slack_ms - NOTICED_MS
        seen = [views for at, views in record.observed if since + NOTICED_MS < at < until]
        # A wait that is seen only once may have been too short to be noticed.
        if any(all(_needs_operator(each, cancel.run) for each in two) for two in pairwise(seen)):
            yield "limits/a run that waits for an operator is cancelled", cancel.run


def a_time_limit_is_enforced(record):
    """No run stays uncancelled for long after the end of the limit that lists show."""
    for at, views in record.observed:
        for view in record.tally.judged(each for each in views.values() if each.cancels_at):
            is_late = at > view.cancels_at + record.slack_ms + 2000
            if is_late and record.is_exact and not record.had_outage(at):
                yield "limits/a time limit is late", view.id


LAWS = (
    no_run_starts_early,
    a_time_limit_spares_runs_that_wait_for_an_operator,
    a_time_limit_is_enforced,
)
