"""Nothing happens that is right only if a step had not worked, while the outcome of that step is unknown."""

from __future__ import annotations

from raftoral.replay import history as h
from tests.harness.runs.checks.steps import steps_of
from tests.harness.runs.reading import branches_of, subject_of
from tests.harness.runs.record import NEVER
from tests.harness.runs.story import trees


def _callers(record, run, path):
    """Return a step, and the calls of children that lead to it, as far as each parent answers for its child."""
    may_lose = {tree[1] for tree in trees(record.story) if tree[2].get("best_effort")}
    found = [(run, path)]
    while (parent := record.views[run].parent) in record.histories:
        requests = (e for each in record.histories[parent] for e in each.of(h.ChildRequested))
        request = next((each for each in requests if each.id == run), None)
        if request is None or request.detached or request.path.rpartition("/")[2] in may_lose:
            break
        run = parent
        found.append((run, request.path))
    return found


def _known_at(record, step, call, callers):
    """Return when the doubt about a call ended: by its step's outcome, by a verdict, or by a new start of a run."""
    times = [
        at
        for history in step.histories
        for at, event in history.timed()
        if isinstance(event, h.ActivityEnded)
        and event.path == call.path
        and event.outcome != "unknown"
    ]
    for run, path in callers:
        verdicts = record.accepted(run, "resolve")
        times += [e.started for e in verdicts if subject_of(e.name.partition("@")[0]) == path]
        histories = record.histories[run]
        times += [
            earlier.times[-1]
            for earlier in histories[:-1]
            if earlier.events and not earlier.continued
        ]
    return min((at for at in times if at >= call.started - record.slack_ms), default=NEVER)


def _follows(call, run, path):
    """Return whether a call, or the step that it compensates, is in the branch of a step or in one around that."""
    own = branches_of(call.path.removeprefix("undo/"))
    return call.run == run and call.path != path and branches_of(path)[: len(own)] == own


def nothing_relies_on_a_doubt(record):
    """By the services' own ledger, no compensation and no fallback starts between a step's work and its outcome."""
    first_calls = {}
    for call in record.services.calls:
        if call.service != "close" and "#outcome" not in call.path:
            first_calls.setdefault((call.run, call.generation, call.path), call)
    for step in steps_of(record):
        call = next((each for each in step.calls if each.has_worked), None)
        if call is None or call.service not in ("work", "open"):
            continue
        if not record.tally.judges(best_effort=call.options.get("best_effort")):
            continue
        callers = _callers(record, call.run, call.path)
        until = _known_at(record, step, call, callers) - record.slack_ms
        for other in first_calls.values():
            is_meanwhile = other.index > call.index and other.started < until
            if is_meanwhile and any(_follows(other, *each) for each in callers):
                what = "compensation" if other.service == "unbook" else "fallback"
                yield f"accounting/a {what} relies on a step in doubt", f"{call.key}, {other.key}"


LAWS = (nothing_relies_on_a_doubt,)
