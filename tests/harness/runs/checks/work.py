"""Accounting for work: a run that completes after a retry has not bypassed anything that a service did for it."""

from __future__ import annotations

from raftoral.replay import history as h
from tests.harness.runs.checks.accounting import whole_runs
from tests.harness.runs.checks.retries import has_other_code
from tests.harness.runs.reading import branches_of
from tests.harness.runs.record import is_within
from tests.harness.runs.story import trees


def _lasting_work(record):
    """Return the calls whose work a service did, and that nobody compensated."""
    return [
        call
        for call in record.services.calls
        if call.service in ("work", "book")
        and call.has_worked
        and call.key not in record.services.released
    ]


def _was_led_elsewhere(record, run):
    """Return whether a run may take another path for a documented reason: other code, or a repeated step that fails."""
    succeeded = set()
    for history in record.histories[run]:
        for end in history.of(h.ActivityEnded | h.ChildEnded):
            if end.ok:
                succeeded.add(end.path)
            elif end.path in succeeded and end.value[0] != "Cancelled":
                return True
    return has_other_code(record, run, record.histories[run][0].events)


def _is_the_operators(record, run, call):
    """Return whether a descendant worked because a caller retried it directly, after a retry of ``run`` had left it."""
    retried = [
        each.run for each in record.inherited(call.run, "retry") if each.calls_before <= call.index
    ]
    of_run = [is_within(run, each) for each in retried]
    return any(of_run) and not of_run[-1]


def _has_lost_since(record, call):
    """Return whether work is in a loser of an `enough` that starts all its branches, and had no winner at first.

    The retry may stop that branch before its recorded step. A first execution leaves the work of losers too.
    """
    unlimited = {
        tree[1] for tree in trees(record.story) if tree[0] == "enough" and not tree[2].get("limit")
    }
    closed = [
        each for history in record.histories[call.run] for each in history.of(h.BranchesClosed)
    ]
    for group, index in branches_of(call.path):
        ends = [each for each in closed if each.path == group]
        is_won_later = ends and not ends[0].alternatives and ends[-1].alternatives
        if is_won_later and group.rpartition("/")[2] in unlimited and ends[-1].order[0] != index:
            return True
    return False


def work_belongs_to_the_last_history(record):
    """Lasting work is in a completed run's last history, in one that it continued from, or in a child of these."""
    work = _lasting_work(record)
    for run, view in whole_runs(record):
        is_new_run = record.restarts(run) or record.replacements(run)
        if view.status != "completed":
            continue
        is_elsewhere = _was_led_elsewhere(record, run)
        steps = {each.path for each in record.events(run, h.ActivityEnded)}
        children = [each.id for each in record.events(run, h.ChildRequested)]
        for call in (each for each in work if is_within(each.run, run)):
            is_own = call.run == run and call.path in steps
            is_of_child = any(is_within(call.run, child) for child in children)
            if is_own or is_of_child:
                record.tally.judges()
            elif record.tally.judges(
                new_run=is_new_run,
                led_elsewhere=is_elsewhere,
                retried_directly=_is_the_operators(record, run, call),
                loser=_has_lost_since(record, call),
            ):
                yield "accounting/a completed run has bypassed work", f"{call.key} in {run}"


LAWS = (work_belongs_to_the_last_history,)
