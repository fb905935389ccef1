"""What was acknowledged first arrives first, whatever its inlet. `tests.harness.runs.contests` has the stories."""

from __future__ import annotations

from raftoral.replay import history as h

RUN = "r0"
TIMER = "timer"
CLOCK_ERROR_MS = 2
"""Outboxes, topics and timers are ordered by clocks, which count whole milliseconds."""


def _messages(record):
    return [each for each in record.requests if each.action.get("do") == "send"]


def _winner(record):
    return record.views[RUN].result if "contest" in record.story else None


def _is_timer(event):
    """Return whether an event is of the race's own timer, and not of a sleep in a loser's clean-up."""
    return event.path.startswith(f"race/{TIMER}/")


def _due(record):
    return max(each.due for each in record.events(RUN, h.TimerStarted) if _is_timer(each))


def _was_busy(record, name):
    """Return whether the race has lasted until its timer was due, and a branch had not finished its step by then."""
    history, due = record.histories[RUN][-1], _due(record)
    timed = [*zip(history.events, history.times, strict=True)]
    has_step = record.story["contest"]["branches"][int(name[1:])].get("busy")
    closed_at = max(at for each, at in timed if isinstance(each, h.BranchesClosed))
    has_finished = any(
        isinstance(each, h.ActivityEnded) and each.ok and f"/{name}/" in each.path and at < due
        for each, at in timed
    )
    return bool(has_step) and closed_at >= due and not has_finished


def _is_timed(request):
    return request.do.startswith("event") or request.do.endswith("outbox")


def earlier_messages_win(record):
    """If A was acknowledged for a run before B was sent, and they are rivals, B does not win.

    A timer counts as sent when it is due.
    """
    if (winner := _winner(record)) is None:
        return
    sent = [each for each in _messages(record) if each.outcome != "refused"]
    own = [each for each in sent if each.name == winner]
    if winner != TIMER and not own:
        yield "accounting/a branch wins without a message", winner
        return
    at = _due(record) if winner == TIMER else own[0].started
    acknowledged = [each for each in sent if each.outcome == "ok"]
    for loser in acknowledged:
        if loser.name == winner or loser.ended is None:
            continue
        is_first = loser.ended <= at and (not own or sent.index(loser) < sent.index(own[0]))
        by_clocks = not own or _is_timed(loser) or _is_timed(own[0])
        # A timer limits a step. Once it is due, the message behind that step no longer counts.
        is_limit = _was_busy(record, loser.name)
        is_judged = record.tally.judges(
            timer_limits_a_step=is_first and is_limit,
            within_the_error_of_clocks=is_first
            and by_clocks
            and at - loser.started <= CLOCK_ERROR_MS,
        )
        if is_judged and is_first:
            later = own[0].do if own else TIMER
            yield "accounting/a later message passes an earlier one", f"{later} after {loser.do}"


def losers_are_told_or_named(record):
    """`decide` succeeds only if its decision counts, and `show` names a callback's result that has lost."""
    if (winner := _winner(record)) is None:
        return
    view = record.views[RUN]
    recorded = [each.value for each in record.events(RUN, h.CallbackEnded)]
    for request in _messages(record):
        if request.outcome != "ok" or request.do not in ("approval", "callback"):
            continue
        has_lost = request.name != winner
        is_limit = _was_busy(record, request.name)
        if not record.tally.judges(timer_limits_a_step=is_limit) or not has_lost:
            continue
        if request.do == "approval":
            yield "accounting/a decision is accepted and does not count", f"{winner} has won"
        elif request.payload not in recorded and not any(
            request.name in each for each in view.unread
        ):
            yield "accounting/a callback's result is lost silently", view.unread


def contests_end(record):
    """No message waits for ever behind another."""
    if "contest" in record.story and record.tally.judges() and not _winner(record):
        yield "liveness/a contest does not end", record.views[RUN]


LAWS = (earlier_messages_win, losers_are_told_or_named, contests_end)
