"""After a hold, a run and its children work within the limits above them, as the services see it."""

from __future__ import annotations

from collections import defaultdict
from itertools import combinations

from raftoral.replay import history as h
from tests.harness.runs.record import NEVER, is_scheduled, is_within

DEADLOCK_MS = 2500
"""How long a run must have waited for another before it may count as deadlocked."""


def _events(record, run, kind):
    histories = record.histories.get(run, ())
    return [(at, e) for each in histories for at, e in each.timed() if isinstance(e, kind)]


def _family(record, root):
    """Return a run and the descendants that it waits for, each with the time at which it was first told to stop."""
    family, parents = {}, [(root, NEVER)]
    for run, stopped_at in parents:
        stops = _events(record, run, h.CancelRequested | h.RunEnded)
        family[run] = min([stopped_at, *(at for at, _ in stops)])
        children = {e.id for _, e in _events(record, run, h.ChildRequested) if not e.detached}
        parents += [(child, family[run]) for child in sorted(children - family.keys())]
    return family


def _spans(record, root):
    """Return the start and the end of each call that a run's family made under the run's limit."""
    family, spans = _family(record, root), []
    by_operator = [
        each
        for each in record.accepted(None, "resume", "retry", "start_again")
        if is_within(each.run, root) or is_within(root, each.run)
    ]
    # The resume of a run that a user has paused only lifts that pause.
    by_operator = [
        each
        for each in by_operator
        if each.do != "resume"
        or not each.before
        or each.before.queue
        or each.before.turn
        or not record.is_exact
    ]
    for call in record.services.calls:
        if call.run in family and record.tally.judges(
            cleans_up=call.started + record.slack_ms >= family[call.run],
            continued_by_operator=record.has_preceded(call.started, by_operator),
        ):
            # A plain function outlasts its attempt, and a lost node its calls.
            end = call.started if call.options.get("plain") else call.ended or call.started
            spans.append((call.started, min(end, family[call.run])))
    return spans


def _waited_for_a_run(record, root, until):
    """Return whether a run's family had by then waited so long for another run that it may have been deadlocked."""
    for run in _family(record, root):
        ends = {e.path: at for at, e in _events(record, run, h.AskEnded)}
        for at, ask in _events(record, run, h.RunAsked):
            if at + DEADLOCK_MS <= min(until, ends.get(ask.path, NEVER)) + record.slack_ms:
                return True
    return False


def _overlaps(record, what, roots, limit, until=NEVER):
    """Yield a violation if more than ``limit`` of these runs have calls in flight at once."""
    spans = sorted((*span, root) for root in roots for span in _spans(record, root))
    for number, (started, _, root) in enumerate(spans):
        working = {root} | {
            other for _, end, other in spans[:number] if end > started + record.slack_ms
        }
        if len(working) > limit and record.tally.judges(
            limit_dropped=started + record.slack_ms >= until,
            ends_a_deadlock=any(_waited_for_a_run(record, each, started) for each in roots),
        ):
            yield (
                f"limits/the families of {what} work beyond its limit",
                f"{started} {sorted(working)}",
            )


def _queued(record):
    """Return the runs of each queue, with their keys."""
    queued = defaultdict(dict)
    for number, run in enumerate(record.story["runs"]):
        if "queue" in run:
            queued["run_queue"][f"r{number}"] = run["queue"]
    for run in record.histories:
        for _, child in _events(record, run, h.ChildRequested):
            if child.queue:
                queued["child_queue"][child.id] = child.key
    # A message may start such a run again, in another queue or in none.
    return {
        queue: {run: key for run, key in runs.items() if not record.restarts(run)}
        for queue, runs in queued.items()
    }


def limits_hold_after_holds(record):
    """No more families work at once than their queue or schedule allows, except to end a deadlock."""
    for queue, runs in _queued(record).items():
        limit = record.story.get(queue, {}).get("concurrency", NEVER)
        yield from _overlaps(record, "a queue", runs, limit)
    if record.story.get("schedule", {}).get("overlap", "skip") != "allow":
        is_manual = record.accepted(None, "trigger_schedule", "backfill_schedule")
        runs = [run for run in record.histories if is_scheduled(run) and not record.restarts(run)]
        if runs and record.tally.judges(started_by_operator=is_manual):
            yield from _overlaps(record, "a schedule", runs, 1, record.dropped_at)


def keys_are_kept_through_holds(record):
    """With ``per_key=1``, no run works between two calls of another run with its key."""
    for queue, runs in _queued(record).items():
        if record.story.get(queue, {}).get("per_key") != 1:
            continue
        spans = {run: found for run in runs if (found := _spans(record, run))}
        for one, other in combinations(spans, 2):
            first, second = sorted((spans[one], spans[other]))
            if runs[one] == runs[other] and second[0][0] + record.slack_ms < first[-1][0]:
                yield "limits/a run works inside another with its key", f"{one} {other}"


LAWS = (limits_hold_after_holds, keys_are_kept_through_holds)
