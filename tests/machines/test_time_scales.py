"""Every time that a state machine stores is on a scale that survives `SetTimeBack`."""

import ast
import re
from pathlib import Path

import pytest

import raftoral

PACKAGE = Path(raftoral.__file__).parent

DATES = {
    "machines.execution._apply_atomically": "passes it on",
    "machines.settling.settle_result": "converts it to the run's time",
    "machines.starts.starting.start": "a new run's time is the group's",
    "machines.starts.starting._new_run": "a new run's time is the group's",
    "machines.starts.starting.first_event": "a new history's time is the group's",
    "machines.starts.refused_starts.record": "a new run's time is the group's",
    "machines.starts.generations.continue_as_new": "a new history's time is the group's",
    "machines.topics.hubs.add_event": "`since` is a date; if the time is set back, the event is only kept longer",
    "machines.topics.hubs.drop_expired": "compares it with that date",
    "machines.topics.hubs.is_needed": "compares it with that date",
    "machines.starts.forks.fork": "only shown",
    "machines.runs.appends.mark_ended": "only shown; `runs.end_time` is for comparisons",
    "machines.records.audit.record_action": "only shown",
    "machines.runs.mail.move_aside": "only shown",
    "machines.runs.signal_mail._log_time": "converts a date to log time",
    "machines.runs.callback_results.set_aside": "only shown",
    "machines.schedules.schedules._withdraw": "compared with the catch-up only; a time that is set back restores more",
    "machines.starts.signal_starts._restart": "a new history's time is the group's",
    "machines.queues.queued_runs.request_permit": "the queue converts it to its own log time",
    "machines.queues.queued_runs.request_after_hold": "the queue converts it to its own log time",
    "machines.settling._add_failed_compensation": "shown; it keeps a step's holds in order",
    "machines.settling._list_kept": "shown; it keeps a step's holds in order",
    "machines.runs.unrecorded_doubts.note": "shown; it keeps a step's holds in order",
    "machines.settling._on_attempt_failed": "shown; `held_steps.add` keeps a step's holds in order",
    "machines.starts.generations.store_history": "shown; `held_steps.add` keeps a step's holds in order",
    "machines.runs.callbacks.record_request": "shown, and orders the inbox",
    "machines.runs.alarms.with_times": "converts it to log time",
    "machines.runs.alarms.ring": "leaves a date that is ahead again to `_start`",
    "machines.runs.alarms._start": "computes the log time of a date again",
    "machines.schedules.schedules.fire": "next times are computed again",
    "machines.schedules.schedules._start_or_wait": "next times are computed again",
    "machines.schedules.schedules._is_too_late": "next times are computed again",
}
"""The functions that read ``context.now``, each with the reason why it does no harm that this time can go back."""

LOG_TIMES = {
    "owner.overdue_dates._has_passed": "converts it to the run's time",
    "owner.settlements.count_refusal": "converts it to the run's time",
    "runtime.control.approvals._pass_barrier": "compares it with the log times of messages",
    "runtime.visibility.lookup._with_key_delay": "compares it with the log time of a delay",
    "runtime.execution.driver.outages.on_start": "takes the difference of two log times",
    "runtime.execution.driver.driver._is_up_to_date": "converts it to the run's time",
    "runtime.transactions.row_guard.on_settled": "converts it to the run's time",
    "runtime.visibility.lookup._attempts": "converts it to the run's time",
    "runtime.visibility.lookup._show_here": "converts it to the run's time",
    "runtime.visibility.mailboxes._serve_mailbox": "converts it to the run's time",
    "runtime.control.sweeps.stalled_parents._why_hopeless": "converts it to the group's time",
    "runtime.visibility.counts._waiting_for_turns": "converts it to the group's time",
    "runtime.cluster.group_times.now": "converts it to the group's time",
    "runtime.backup.backups.stream": "converts it to the group's time",
    "runtime.transactions.receipts._serve_receipt": "compared only with `restored_runs.sources`",
    "machines.runs.restored_runs.add_source": "compared only with receipts",
    "runtime.group_port.now": "for the executor's alarms, and for `RunOwner.now`",
    "runtime.wiring.__init__": "for the rates of queues, and the alarms of runs",
    "runtime.engine._create_manager": "for `KeptChildren`, which converts it as a purge does",
    "runtime.engine._record_interruptions": "compared only with the log times of steps",
    "runtime.cluster.dev_clock._is_group_idle": "compared only with alarms",
}
"""The functions that read the log time, each with the reason why it does no harm that this is not a date."""


def readers_of(pattern):
    """Return the library's functions with an attribute that matches ``pattern``, except those for migrated logs."""
    return {
        ".".join([*path.relative_to(PACKAGE).with_suffix("").parts, function.name])
        for path in PACKAGE.rglob("*.py")
        if "legacy" not in path.parts and re.search(pattern, text := path.read_text())
        for function in ast.walk(ast.parse(text))
        if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef)
        for each in ast.walk(function)
        if isinstance(each, ast.Attribute) and re.search(f"(?:{pattern})$", ast.unparse(each))
    }


@pytest.mark.long
def test_every_use_of_the_time_is_classified():
    """See `raftoral.machines.group_time`.

    For an interval, use ``context.time_of(run)`` if it belongs to a run, and else ``context.log_time``. For a date,
    list the function in `DATES`. If the date controls what happens next, also correct it when the time is set back.
    """
    assert readers_of(r"context\.now") == {*DATES}
    assert readers_of(r"runs\.clock\b|stamp_now|executor\S*\.now") == {*LOG_TIMES}
