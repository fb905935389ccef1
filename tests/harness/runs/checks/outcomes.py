"""Accounting: the outcome that a failed step records never claims less than its service has seen."""

from __future__ import annotations

from raftoral.replay.history import ActivityEnded


def _has_worked(record, key, until):
    """Return whether a service worked under a key before a time. A step that declares the error after it hides that."""
    calls = [each for each in record.services.calls if each.key == key and each.started < until]
    return any(each.has_worked and not each.is_wrongly_declared for each in calls)


def outcomes_hide_no_work(record):
    """A step that ends as not started has made no call, and one without effect has done no work."""
    for run, histories in record.histories.items():
        since = 0
        for history in (each for each in histories if each.events):
            since = max(since, history.times[0])  # A retry keeps the times of earlier events.
            for at, event in history.timed():
                if not isinstance(event, ActivityEnded):
                    continue
                record.tally.judges()
                until = at - record.slack_ms
                keys = {
                    call.key
                    for call in record.services.calls
                    if (call.run, call.path) == (run, event.path) and since <= call.started < until
                }
                has_worked = any(_has_worked(record, key, until) for key in keys)
                if {"not_started": keys, "no_effect": has_worked}.get(event.outcome):
                    yield "accounting/an outcome denies a step's work", f"{run} {event}"
            since = history.times[-1] + record.slack_ms


LAWS = (outcomes_hide_no_work,)
