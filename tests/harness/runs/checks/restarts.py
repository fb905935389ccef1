"""Accounting for signals with start: none is left unread, and a run starts again only for one of them."""

from __future__ import annotations

from itertools import pairwise

from raftoral import RunEnded
from raftoral.replay import history as h
from tests.harness.runs.checks.accounting import MESSAGES


def check_signal(player, request, after):
    """A signal with start is refused only for a cause. Once it is acknowledged, its run exists on its version."""
    before, action = request.before, request.action
    if request.outcome == "refused" and isinstance(request.value, RunEnded):
        views = [view for view in (before, after) if view]
        if views and all(view.status == "completed" for view in views):
            player.report("accounting/a completed run refuses a signal with start", request.value)
    if request.outcome != "ok" or not player.record.tally.judges(has_id=request.id):
        return
    if after is None and "retention" not in player.story:
        player.report("accounting/a signal with start starts nothing", request.run)
    if before and after and before.status == "completed":
        is_next = after.generation == before.generation + 1
        if after.generation == before.generation:
            player.report("accounting/a signal with start restarts nothing", request.run)
        elif is_next and action.get("version", after.version) != after.version:
            player.report("accounting/a restart ignores its version", request.run)


def _signals(record, run):
    """Return the signals with start that may have reached a run, without those that repeat an id."""
    sent, used = [], set()
    for request in record.accepted(run, "signal"):
        if request.has_start and not (request.id and request.id in used):
            sent.append(request)
        used.add(request.id)
    return sent


def _judged(record):
    """Yield the runs that have got a message with start, and whose histories are all there."""
    for run, histories in record.histories.items():
        is_whole = all(history.events for history in histories) and not record.was_purged(run)
        if record.with_start(run) and not record.tally.skips(
            run_expired=not is_whole, run_id_reused=record.accepted(run, "start_again")
        ):
            yield run, histories


def signals_with_start_are_received(record):
    """A run completes without such a signal only if it has received no message since a start after that signal."""
    for run, histories in _judged(record):
        if not histories[-1].completed:
            continue
        lineage = record.lineage(run)
        first = max((n + 1 for n, each in enumerate(lineage[:-1]) if each.completed), default=0)
        has_received = any(each.of(MESSAGES) for each in lineage[first:])
        started_at = max([record.views[run].started_at, *record.restarts(run)])
        received = [event.value for event in record.events(run, h.SignalReceived)]
        for request in record.tally.judged(_signals(record, run)):
            is_newer = request.started > started_at + record.slack_ms
            is_unread = request.outcome == "ok" and request.payload not in received
            if is_unread and (has_received or is_newer):
                yield "accounting/a signal with start is left unread", f"{run} {request.payload}"


def restarts_have_a_cause(record):
    """Only a completed run is restarted, and only while a message with start waits for it."""
    for run, histories in _judged(record):
        sent = record.with_start(run)
        taken = set()
        for generation, (history, following) in enumerate(pairwise(histories), 1):
            if history.continued or history.completed:
                taken |= {event.signal_id for event in history.of(h.SignalReceived)}
                payloads = {event.value for event in history.of(MESSAGES)}
                taken |= {each.message_id for each in sent if each.payload in payloads}
            if history.continued or following.events[0].generation != generation:
                continue  # It has continued as new, or was retried.
            record.tally.judges()
            at = following.times[0] + record.slack_ms
            if not history.completed:
                yield "accounting/a signal restarts a run that did not complete", run
            elif not any(each.started <= at and each.message_id not in taken for each in sent):
                yield "accounting/a run restarts without a signal", f"{run} {generation}"


def restarts_are_bounded(record):
    """Each restart uses up the arrival of a message with start, or a receipt."""
    for run, histories in record.tally.judged(_judged(record)):
        sent = record.with_start(run)
        arrivals, receipts = len(sent), sum(len(each.of(MESSAGES)) for each in histories)
        if len(record.restarts(run)) > arrivals + receipts:
            yield "accounting/a run restarts without progress", run


LAWS = (signals_with_start_are_received, restarts_have_a_cause, restarts_are_bounded)
