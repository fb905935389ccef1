"""Accounting over time: no work starts that an acknowledged request forbids."""

from __future__ import annotations

from raftoral.replay import history as h
from tests.harness.runs.reading import outcome_unknown
from tests.harness.runs.record import NEVER, is_within
from tests.harness.runs.story import ON_DEMAND

CLEANUP = ("unbook", "close")


def _was_lost(record, call):
    """Return whether a call resolves an unknown outcome that an outage or a termination has left.

    No new owner knows that the step never started.
    """
    histories = record.histories.get(call.run, ()) if call.attempt > 1 else ()
    was_terminated = any(
        end.status == "terminated" for each in histories[:-1] for end in each.of(h.RunEnded)
    )
    return bool(record.outages or was_terminated) and any(
        isinstance(event, h.ActivityEnded)
        and (event.path, event.ok) == (call.path, False)
        and outcome_unknown(event.value)
        and at - record.slack_ms <= call.started
        and (history is histories[-1] or call.started <= history.times[-1] + record.slack_ms)
        for history in histories
        for at, event in history.timed()
    )


def _is_cleanup(record, call):
    """Return whether a call cleans up, or finds out whether an earlier attempt has booked."""
    if call.service == "book":
        return sum(other.key == call.key for other in record.services.calls) > 1 or (
            _was_lost(record, call)
        )
    return call.service in CLEANUP


def _is_asked_for(record, call):
    """Return whether a call is the one attempt that a verdict has asked for."""
    earlier = [e for e in record.services.calls[: call.index] if e.key == call.key]
    return any(
        each.action["verdict"] == "again"
        and each.name == call.path
        and (earlier[-1].index if earlier else -1) < each.calls_before <= call.index
        for each in record.accepted(call.run, "resolve")
    )


def _restarts_after(record, request):
    """Return the times of the restarts that lift a request. One that the run's own end causes keeps a pause."""
    slack, run = record.slack_ms, request.run
    times = [at - slack for at in record.restarts(run) if at + slack >= request.started]
    if request.do != "pause" or run == ON_DEMAND:
        return times
    sent = record.with_start(run)
    return [
        at
        for at in times
        if any(each.started <= at + 2 * slack <= (each.ended or NEVER) + 2 * slack for each in sent)
    ]


def _revivals_after(record, request):
    """Return when the generation that a request stopped had ended, if an ancestor's retry may then have revived it.

    That retry wins only if the clocks cannot order the two requests.
    """
    is_tied = any(
        each.run != request.run and each.started <= request.started <= (each.ended or NEVER)
        for each in record.inherited(request.run, "retry")
    )
    if request.do == "pause" or not is_tied or request.before is None:
        return []
    superseded = record.histories.get(request.run, [])[request.before.generation : -1]
    return [each.times[-1] for each in superseded if each.of(h.RunEnded)]


def stopped_runs_start_nothing(record):
    """No step starts after `pause` or `terminate`, and after `cancel` only cleanup and what a verdict asks for."""
    for n, request in enumerate(record.requests):
        do, run = request.do, request.run
        if request.outcome != "ok" or do not in ("pause", "cancel", "terminate") or request.repeat:
            continue
        record.tally.judges()
        lifting = ("retry", "start_again", *(("resume", "cancel") if do == "pause" else ()))
        lifted = [
            other.started
            for other in record.requests[n + 1 :]
            if other.do in lifting and other.outcome != "refused" and is_within(run, other.run)
        ]
        lifted += _restarts_after(record, request) + _revivals_after(record, request)
        # A parent, a schedule or another run may cancel a paused run.
        has_canceller = "/" in run or "@" in run or record.is_cancelled_by_run(run)
        may_clean = do == "cancel" or (do == "pause" and has_canceller)
        since, until = request.ended + record.slack_ms, min(lifted, default=NEVER)
        for call in record.services.calls:
            forbidden = call.run == run and since < call.started < until
            if forbidden and not (
                may_clean and (_is_cleanup(record, call) or _is_asked_for(record, call))
            ):
                detail = f"{call.key}, {call.started - request.ended} ms later"
                yield f"accounting/{call.service} starts after {do}", detail


def cancellations_are_kept(record):
    """A cancelled run may finish its last step, but it does not continue as new and complete."""
    for run, view in record.views.items():
        cancels = [
            each
            for each in record.accepted(run, "cancel")
            if each.outcome == "ok" and not each.repeat and each.before and not each.before.ended
        ]
        if not cancels:
            continue
        last = cancels[-1]
        revived = record.inherited(run, "retry", "start_again")
        starts = [history.times[0] for history in record.histories[run] if history.times]
        until = min(_restarts_after(record, last), default=NEVER)
        continued = any(last.ended + record.slack_ms < at < until for at in starts)
        is_judged = record.tally.judges(
            retried=any(each.started >= last.started for each in revived)
        )
        if is_judged and continued and view.status == "completed":
            yield "accounting/a cancelled run continues as new", run


LAWS = (stopped_runs_start_nothing, cancellations_are_kept)
