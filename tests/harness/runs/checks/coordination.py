"""Updates that respond later, and asks: each takes effect once, and its sender gets a true outcome that lasts.

The witness is the target's history. `liveness` already requires that no caller and no run waits forever.
"""

from __future__ import annotations

from collections import Counter, defaultdict

from raftoral import RunEnded, Unanswered, UpdateRefused
from raftoral.replay import history as h
from tests.harness.runs.checks.accounting import whole_runs
from tests.harness.runs.flows import UNDOABLE
from tests.harness.runs.reading import ASK_ID
from tests.harness.runs.record import NEVER, arguments, is_within
from tests.harness.runs.story import ON_DEMAND

RECEIPTS = h.SignalReceived | h.UpdateAnswered | h.UpdateAccepted
PROMPT_MS = 400
"""How long a sender may wait for an update that the code can no longer respond to."""


class _Message:
    """What the histories of a target say about one message id, including those that a retry has replaced."""

    def __init__(self, record, target, message_id):
        self.received_at = self.responded_at = self.abandoned_at = NEVER
        self.response = None
        """The first response: whether it is one, and its value or the name of the refusal."""
        for history in record.histories[target]:
            for at, event in history.timed():
                if isinstance(event, h.RunEnded | h.ContinuedAsNew):
                    self._abandon(at)
                elif message_id in (getattr(event, key, 0) for key in ("signal_id", "update_id")):
                    self._note(at, event)

    def _abandon(self, at):
        if self.is_received and self.response is None:
            self.abandoned_at = min(self.abandoned_at, at)

    def _note(self, at, event):
        self.received_at = min(self.received_at, at)
        if isinstance(event, h.UpdateAbandoned):
            self._abandon(at)
        elif isinstance(event, h.UpdateAnswered | h.UpdateResponded) and self.response is None:
            value = event.answer if isinstance(event, h.UpdateAnswered) else event.value
            self.response, self.responded_at = _outcome(event.ok, value), at

    @property
    def is_received(self):
        return self.received_at != NEVER


def _outcome(ok, value):
    return ok, value if ok else value[0]


def _is_omitted(record, message, payload, outcome):
    """Return whether an outcome is a due refusal that a history has omitted, beyond its share of failures."""
    is_due = outcome == (False, "Unwelcome") and payload.endswith("!")
    return is_due and "failures_recorded" in record.story and not message.is_received


def ids_are_received_once(record):
    """A run receives each message id once, and only those of runs that some step has sent to it."""
    whole = dict(whole_runs(record))
    sent = {(ask.target, ask.id, ask.value) for ask in record.asks()}
    for run in whole:
        receipts = record.events(run, RECEIPTS)
        prefixes = ASK_ID if record.replacements(run) else (ASK_ID, "submit")
        own = [each for each in receipts if each[1].startswith(prefixes)]
        for message_id, times in Counter(each[1] for each in own).items():
            if times > 1:
                yield "accounting/a message id is received twice", f"{run} {message_id}"
        for each in own:
            is_judged = record.tally.judges(
                sender_may_be_gone=whole.keys() != record.views.keys(), in_fork=run.startswith("f")
            )
            if is_judged and each[1].startswith(ASK_ID) and (run, each[1], each.value) not in sent:
                yield "accounting/a run receives what no step has sent", f"{run} {each}"


# ------------------------------------------------------------------ callers
def _submissions(record):
    """Yield the requests of each update id that a caller has submitted, with its `_Message`."""
    whole, by_id = dict(whole_runs(record)), defaultdict(list)
    for request in record.requests:
        if request.do == "submit" and request.run in whole:
            by_id[request.run, request.message_id].append(request)
    for key, requests in by_id.items():
        # A child that a retry replaces is a new run, which knows no earlier update.
        since = requests[0].started - record.slack_ms
        if not record.tally.skips(
            run_replaced=any(at >= since for at in record.replacements(key[0]))
        ):
            message = _Message(record, *key)
            if not record.tally.skips(
                refusal_omitted=any(
                    _is_omitted(record, message, each.payload, _response_to(each))
                    for each in requests
                )
            ):
                yield requests, message


def _response_to(request):
    """Return the response or refusal that a caller got, as in `_Message.response`, or None."""
    if request.outcome == "refused" and isinstance(request.value, UpdateRefused):
        return False, request.value.name
    is_response = request.outcome == "ok" and request.action.get("wait") != "accepted"
    return (True, request.value) if is_response else None


def _denies_receipt(request):
    return request.outcome == "refused" and not isinstance(
        request.value, UpdateRefused | Unanswered
    )


def responses_never_change(record):
    """Whenever a caller asks, it gets the first response that the code gave."""
    for requests, message in _submissions(record):
        for request in record.tally.judged(requests):
            if _response_to(request) not in (None, message.response):
                detail = f"{request.run} {request.value!r}, not {message.response}"
                yield "accounting/a response changes", detail


def refused_work_is_not_done(record):
    """After clean-up has refused an update, only a retry with new keys takes the code to the end of its work."""
    for run in dict(whole_runs(record)):
        consents = [each for each in record.inherited(run, "retry") if "new_keys" in each.action]
        refused = set()
        for history in record.histories[run]:
            for each in history.of(h.UpdateResponded):
                is_judged = record.tally.judges(
                    after_new_keys=record.has_preceded(history.times[-1], consents),
                    replaced=record.replacements(run),
                )
                if is_judged and each.update_id in refused and not each.cleanup:
                    yield "accounting/a retry does refused work", f"{run} {each.update_id}"
                if each.cleanup and not each.ok:
                    refused.add(each.update_id)


def callers_get_true_outcomes(record):
    """Accepted, unanswered and not received each mean what they say."""
    for requests, message in _submissions(record):
        for request in (each for each in requests if each.outcome != "unknown"):
            since, until = request.started - record.slack_ms, request.ended + record.slack_ms
            may_be_gone = "retention" in record.story or record.inherited(request.run, "delete")
            is_absent = _denies_receipt(request) and not isinstance(request.value, RunEnded)
            if not record.tally.judges(run_gone=may_be_gone and is_absent):
                continue
            if isinstance(request.value, Unanswered):
                is_true = message.abandoned_at <= until and since <= message.responded_at
            elif _denies_receipt(request):
                was_sent_again = not all(map(_denies_receipt, requests))
                is_true = message.received_at >= (since if was_sent_again else NEVER)
            else:
                is_true = message.received_at <= until
            if not is_true:
                detail = f"{request.run} {request.message_id} {request.value!r} {vars(message)}"
                yield "accounting/an update has a false outcome", detail


def abandoned_updates_end(record):
    """A caller does not keep waiting for a branch or a generation that is gone."""
    for (request, *_), message in _submissions(record):
        is_late = (request.ended or NEVER) > message.abandoned_at + PROMPT_MS
        is_judged = record.tally.judges(
            not_exact=not record.is_exact, after_outage=record.had_outage(request.ended or NEVER)
        )
        if is_judged and is_late:
            yield (
                "liveness/a caller waits for an abandoned update",
                f"{request.run} {request.payload}",
            )


def updates_with_start_are_received(record):
    """A run completes without such an update only if it has started again for it."""
    for (request, *_), message in _submissions(record):
        histories, run = record.histories[request.run], request.run
        is_undisturbed = all(each.completed or each.continued for each in histories)
        is_judged = request.has_start and record.tally.judges(run_failed=not is_undisturbed)
        is_left = is_judged and isinstance(request.value, RunEnded)
        if is_left and not message.is_received:
            starts = [histories[0].times[0], *record.restarts(run)]
            if max(starts) < request.started - record.slack_ms:
                yield "accounting/an update with start starts nothing", f"{run} {request.payload}"


# ------------------------------------------------------------------ asks
def _ended_asks(histories):
    """Yield each ask of these generations that was sent and has ended, with that end.

    A retry may keep an ask that was since sent under a new id, and reuse the end of that one.
    """
    successors = {}
    for history in histories:
        sent = {}
        for event in history.events:
            if isinstance(event, h.RunAsked):
                if (earlier := sent.get(event.path)) and earlier.id != event.id:
                    successors[earlier.id] = event
                sent[event.path] = event if earlier else successors.get(event.id, event)
            elif isinstance(event, h.AskEnded) and event.path in sent:
                yield sent.pop(event.path), event


def _is_delivered(record, ask):
    view = record.views[ask.target]
    is_unread = any(f"({ask.id})" in each for each in (*view.unread, *view.set_aside))
    return is_unread or _Message(record, ask.target, ask.id).is_received


def _is_true(record, ask, end):
    histories = record.histories[ask.target]
    ends = [each for history in histories for each in history.of(h.RunEnded)]
    message, told = _Message(record, ask.target, ask.id), _outcome(end.ok, end.value)
    if end.outcome == "unknown":
        return end.is_stopped
    if end.outcome == "not_started":
        is_own_child = told[1] == "UnknownRun" and "/" in ask.target
        may_be_gone = "retention" in record.story or record.inherited(ask.target, "delete")
        if may_be_gone and told[1] in ("UnknownRun", "ResultExpired"):
            return True
        return not (is_own_child or _is_delivered(record, ask))
    match ask.verb:
        case "signal":
            return _is_delivered(record, ask) or bool(record.replacements(ask.target))
        case "cancel":
            return any(each.of(h.CancelRequested) for each in histories) or _ended_first(
                record, ask
            )
        case "result":
            return told in [_outcome(each.status == "completed", each.value) for each in ends]
        case _:
            is_unanswered = told == (False, "Unanswered") and message.abandoned_at != NEVER
            return (
                is_unanswered
                or told == message.response
                or _is_omitted(record, message, ask.value, told)
            )


def _ended_first(record, ask):
    """Return whether the target of a cancellation may have ended before it arrived."""
    sent_at = min(
        at
        for histories in record.histories.values()
        for history in histories
        for at, event in history.timed()
        if event == ask
    )
    ended = [each.times[-1] for each in record.histories[ask.target] if each.of(h.RunEnded)]
    return bool(record.outages) or min(ended, default=NEVER) < sent_at + PROMPT_MS + record.slack_ms


def asks_get_true_outcomes(record):
    """The end of an ask says what happened at its target. None overtakes the start of a child."""
    whole = dict(whole_runs(record))
    for run, histories in record.histories.items():
        for ask, end in _ended_asks(histories):
            is_judged = record.tally.judges(target_incomplete=ask.target not in whole)
            if is_judged and not _is_true(record, ask, end):
                yield "accounting/an ask has a false outcome", f"{run} {ask.verb} {ask.id} {end}"


def results_skip_no_generation(record):
    """A step gets the first result of its target, if it is older than every message with start."""
    whole = dict(whole_runs(record))
    for run in whole:
        history = record.histories[run][0]
        for ask, end in _ended_asks([history]):
            # Steps send messages with start only to `ON_DEMAND`.
            if ask.verb == "result" and end.ok and ask.target in whole.keys() - {ON_DEMAND}:
                arrived_at = history.times[history.events.index(ask)] + PROMPT_MS
                starts = [each.started for each in record.with_start(ask.target)]
                first = next(
                    (each for each in record.histories[ask.target] if each.completed), None
                )
                is_due = first and arrived_at < min(starts, default=0)
                is_judged = record.tally.judges(
                    not_exact=not record.is_exact,
                    after_outage=record.had_outage(history.times[history.events.index(end)]),
                    in_fork=run.startswith("f"),
                )
                if is_judged and is_due and end.value != first.events[-1].value:
                    yield "accounting/a result skips a generation", f"{ask.target} {end}"


def asks_take_effect_once(record):
    """Through all retries, a step delivers a second message only after the first was refused or compensated.

    A retry with new keys also replaces one whose step had failed. Later histories may keep its `RunAsked`.
    """
    whole = dict(whole_runs(record))
    for run in whole:
        standing, replaceable = {}, set()
        for history in record.histories[run]:
            start = history.events[0].generation
            ended = [*_ended_asks([history])]
            replaceable -= {ask.id for ask, end in ended if end.ok}
            for ask in (each for each in history.of(h.RunAsked) if each.id not in replaceable):
                is_judged = record.tally.judges(
                    target_incomplete=ask.target not in whole,
                    replaced=record.replacements(run)
                    or (ask.target in whole and record.replacements(ask.target)),
                )
                if is_judged and not ask.path.startswith("undo/") and _has_effect(record, ask):
                    step = start, ask.path, ask.target
                    if standing.setdefault(step, ask.id) != ask.id:
                        yield "accounting/an ask takes effect twice", f"{run} {ask.path}"
            undone = _compensated(history)
            if any("new_keys" in each.action for each in record.inherited(run, "retry")):
                undone |= {each.path for each in history.of(h.AskEnded) if not each.ok}
                replaceable |= {ask.id for ask, end in ended if not end.ok}
            standing = {step: each for step, each in standing.items() if step[1] not in undone}


def _has_effect(record, ask):
    response = _Message(record, ask.target, ask.id).response
    return _is_delivered(record, ask) and (response is None or response[0])


def _compensated(history):
    """Return the paths of the asks whose compensation has started."""
    events = history.of(h.RunAsked | h.ActivityEnded | h.StepSkipped)
    return {each.path.removeprefix("undo/") for each in events if each.path.startswith("undo/")}


def granted_asks_are_compensated(record):
    """A run that fails or is cancelled inside its saga compensates each message that has succeeded at its target."""
    whole = dict(whole_runs(record))
    for run, view in whole.items():
        history = record.histories[run][-1]
        is_last = len(arguments(history.events[0].input)[0]) == 1
        if not (view.status == "failed" or (view.status == "cancelled" and is_last)):
            continue
        unanswered = {each.path for each in history.of(h.AskEnded) if each.outcome == "partial"}
        for ask in history.of(h.RunAsked):
            is_owed = UNDOABLE in str(ask.value) and record.tally.judges(
                target_incomplete=ask.target not in whole, unanswered=ask.path in unanswered
            )
            is_left = ask.path not in _compensated(history)
            if is_owed and is_left and _has_effect(record, ask):
                yield "resources/an ask is not compensated", f"{run} {ask.path}"


def forks_leave_other_children_alone(record):
    """Only its parent sends a message or a cancellation to a child. A fork has at most a copy of that step."""
    whole = dict(whole_runs(record))
    senders = defaultdict(set)
    for run, histories in record.histories.items():
        for ask in (each for history in histories for each in history.of(h.RunAsked)):
            if ask.verb != "result" and ask.target in whole and whole[ask.target].parent in whole:
                senders[ask.target, ask.id].add(run)
    for (child, _), runs in record.tally.judged(senders.items()):
        if not any(is_within(child, run) for run in runs):
            yield "accounting/a fork acts on the child of its source", f"{runs} {child}"


LAWS = (
    ids_are_received_once,
    responses_never_change,
    refused_work_is_not_done,
    callers_get_true_outcomes,
    abandoned_updates_end,
    updates_with_start_are_received,
    asks_get_true_outcomes,
    results_skip_no_generation,
    asks_take_effect_once,
    granted_asks_are_compensated,
    forks_leave_other_children_alone,
)
