"""Liveness of retries: a retried run does not fail for the same cause without a new attempt of it."""

from __future__ import annotations

from collections import Counter

from raftoral.replay import history as h
from tests.harness.runs.checks.retries import retried
from tests.harness.runs.reading import PAST_WORK, is_unstarted


def _causes(history):
    """Return the recorded causes of a failure, or else the outermost step that failed just before it."""
    match history.events[-2:]:
        case [_, h.RunEnded("failed", causes=[_, *_] as causes)]:
            return causes
        case [h.ActivityEnded(path, ok=False) | h.ChildEnded(path, False), h.RunEnded("failed")]:
            return [] if "/" in path else [path]
    return []


def _is_after(record, call, history):
    """Return whether a call may follow the retry of a generation. A parent's retry may precede the end of its child."""
    since = history.times[-1] - record.slack_ms
    retries = [] if "/" in call.run else record.accepted(call.run, "retry")
    first = min((each.calls_before for each in retries if each.ended >= since), default=0)
    return call.started >= since and call.index >= first


def failed_steps_are_attempted_again(record):
    """If an activity causes a run's failure before and after a retry, its service was called in between."""
    for run, old, new in retried(record):
        ends = {each.path: each for each in new.events if type(each) is h.ActivityEnded}
        for path in ends.keys() & _causes(old):
            end = ends[path]
            calls = [
                each
                for each in record.services.calls
                if each.run == run
                and each.path in (path, path.removeprefix("undo/").partition("#outcome")[0])
            ]
            if path not in _causes(new) or any(_is_after(record, each, old) for each in calls):
                record.tally.judges()
            elif record.tally.judges(
                at_most_once=any(each.options.get("once") for each in calls),
                withheld=end.value[0] == "OutcomeUnknown",
                never_admitted=end.value[0] in ("DeadlineExceeded", "Interrupted"),
                in_fork=run.startswith("f") and not calls,
            ):
                yield "liveness/a retry does not attempt its cause", f"{run} {end}"


def failed_children_are_retried(record):
    """A child that caused its parent's end, or that this end closed, fails the retry only from a new generation."""
    retries = Counter()
    for run, old, new in retried(record):
        settled = {each.path for each in old.of(h.ChildEnded)} - {*_causes(old)}
        requested = {each.id for each in old.of(h.ChildRequested) if each.path not in settled}
        for request in (each for each in new.of(h.ChildRequested) if each.id in requested):
            child, histories = request.id, record.histories.get(request.id, [])
            ends = [each.times[-1] for each in histories if each.of(h.RunEnded)]
            was_closed = any(
                end.status in ("cancelled", "terminated")
                for each in histories[-1:]
                for end in each.of(h.RunEnded)
            )
            is_due = request.path in _causes(new) and (was_closed or request.path in _causes(old))
            is_refused = any(
                each.path == request.path and not each.ok and PAST_WORK in each.value[1]
                for each in new.of(h.ChildEnded)
            )
            is_due |= is_refused
            retries[child] += is_due
            if not is_due or len(ends) > retries[child]:
                record.tally.judges()
            elif record.tally.judges(
                expired=not (histories and all(each.events for each in histories))
                or any(
                    each.path == request.path and each.value[0] == "ResultExpired"
                    for each in new.of(h.ChildEnded)
                    if not each.ok
                ),
                cause_past_work=is_refused and request.path in _causes(old),
                never_started=child in record.views and is_unstarted(record.views[child]),
                stopped=record.accepted(child, "cancel", "terminate")
                or record.is_cancelled_by_run(child),
                child_of_source=not child.startswith(f"{run}/"),
            ):
                yield "liveness/a retry does not revive its child", child


LAWS = (failed_steps_are_attempted_again, failed_children_are_retried)
