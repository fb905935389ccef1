"""Accounting for idempotency keys: a retry changes a key only if that is safe."""

from __future__ import annotations

from collections import defaultdict
from itertools import pairwise

from raftoral.replay import history as h
from tests.harness.runs.checks.accounting import whole_runs


def _repeated_calls(record, run):
    """Yield successive calls of a step without a compensation."""
    steps = defaultdict(list)
    for call in record.services.calls:
        if call.run == run and call.service != "book" and "undo/" not in call.path:
            steps[call.path].append(call)
    for calls in steps.values():
        yield from pairwise(calls)


def _fresh_starts(record, run):
    """Return the times after which a path names another step."""
    ends = [each.times[-1] for each in record.histories[run] if each.continued]
    return ends + record.restarts(run) + record.replacements(run)


def steps_in_doubt_keep_their_keys(record):
    """A step that has failed with an unknown outcome gets another key only if a retry asks for it."""
    for run, _ in whole_runs(record):
        consents = [each for each in record.inherited(run, "retry") if "new_keys" in each.action]
        for one, other in _repeated_calls(record, run):
            if one.key == other.key:
                record.tally.judges()
                continue
            since, until = one.started - record.slack_ms, other.started + record.slack_ms
            is_in_doubt = any(
                (end.path, end.outcome) == (one.path, "unknown") and since <= at <= until
                for history in record.histories[run]
                for at, end in history.timed()
                if isinstance(end, h.ActivityEnded)
            )
            is_allowed = any(since <= each.ended and each.started <= until for each in consents)
            is_fresh = any(since <= at <= until for at in _fresh_starts(record, run))
            is_judged = record.tally.judges(new_keys=is_allowed, fresh_start=is_fresh)
            if is_judged and is_in_doubt and one.has_worked and not one.returned:
                yield "accounting/a step in doubt gets another key", f"{one.key}, then {other.key}"


LAWS = (steps_in_doubt_keep_their_keys,)
