"""Limits: attempts, parts, queues, timeouts, timers and overlap rules hold, as the services see them."""

from __future__ import annotations

from bisect import bisect
from collections import Counter, defaultdict
from itertools import combinations, dropwhile, pairwise
from typing import NamedTuple

from raftoral.replay import history as h
from tests.harness.runs.checks.steps import is_cancellation
from tests.harness.runs.reading import FAILURE_EVENTS_MAX, QUEUED, subject_of
from tests.harness.runs.record import NEVER, is_scheduled, is_within
from tests.harness.runs.services import RETRY_AFTER_S, LimitedError
from tests.harness.runs.story import trees

LATE_MS = 1500
"""How late a timer may fire in a run that nothing disturbs."""
DELIVERY_MS = 100
"""How long a message between a run and its queue may take."""
OVERRUN_MS = 500
"""How long an async attempt may outlast its limit."""
NOT_FAILURES = ("Interrupted", "NotStarted")
"""The errors with which a node gives up an attempt. No retry policy counts them."""


def _steps(record):
    """Return the calls of each step."""
    steps = defaultdict(list)
    for call in record.services.calls:
        steps[call.run, call.key].append(call)
    return steps.values()


def _revivals(record, run):
    return len(record.inherited(run, "retry", "start_again"))


def _renewals(record, call):
    """Return the verdicts that may have renewed the attempts and the deadline of a call's step."""
    verdicts = record.accepted(call.run, "resolve")
    return [
        each
        for each in verdicts
        if (subject_of(each.name), each.action["verdict"]) == (call.path, "again")
    ]


def _has_default_retries(options):
    """Return whether the default policy chooses the attempts of a step; `failure_table` judges those."""
    return not {"tries", "once", "best_effort"} & {*options}


def attempts_keep_their_policy(record):
    """A step has one attempt at a time, no more than it may have, and none after one has returned."""
    for calls in _steps(record):
        first, options = calls[0], calls[0].options
        revivals = _revivals(record, first.run)
        # A plain function keeps running after its timeout, and after the end of its run.
        limited = {"timeout", "heartbeat", "deadline"} & {*options}
        abandoned = options.get("plain") and (limited or revivals)
        for one, other in pairwise(calls):
            if other.started + record.slack_ms < (one.ended or NEVER) and not abandoned:
                yield "limits/two attempts of a step run at once", first.key
        renewals = _renewals(record, first)
        if options.get("once") and len(calls) > 1 + revivals + len(renewals):
            yield f"limits/an at_most_once {first.service} is repeated", first.key
        own_key = first.key.partition("/retry-")[0] if revivals else first.key
        own_key = own_key.partition("/redo-")[0]
        if options.get("own_key", own_key) != own_key:
            yield "limits/a step does not get its own idempotency key", first.key
        if first.service != "work":
            continue  # The others are also attempted to find out an unknown outcome.
        tries = options.get("tries", 1) + ("part" in options)
        tries += len(options.get("script", ())) * _has_default_retries(options)
        if len(calls) > tries * (1 + revivals + len(renewals)) + len(record.outages):
            yield "limits/a step has too many attempts", f"{first.key} {len(calls)}"
        stops = record.inherited(first.run, "retry", "start_again", "cancel", "terminate")
        if not record.tally.judges(
            after_stop_or_retry=record.has_preceded(calls[-1].started, stops),
            after_outage=record.had_outage(calls[-1].started),
            after_verdict=renewals,
        ):
            continue
        for call in calls[:-1]:
            timed_out = (
                limited and call.behavior == "hang"
            )  # A firm one returns when it is cut off.
            if call.returned and call.behavior != "big" and not (abandoned or timed_out):
                yield "limits/a step that returned is repeated", first.key
            if call.behavior == "no" and ("never" in options or "only" in options):
                yield "limits/an excluded error is retried", first.key


def counted_attempts_have_started(record):
    """A step that misses its deadline counts only the attempts that its service has seen."""
    for run, histories in record.histories.items():
        calls = Counter(call.path for call in record.services.calls if call.run == run)
        stops = record.inherited(run, "cancel", "terminate", "pause", "migrate")
        for at, event in (each for history in histories for each in history.timed()):
            has_failed = isinstance(event, h.ActivityEnded) and not event.ok
            if not has_failed or event.value[0] != "DeadlineExceeded":
                continue
            is_judged = record.tally.judges(
                after_outage=record.had_outage(at),
                after_stop=record.has_preceded(at, stops),
                in_fork=run.startswith("f"),
                compensation="undo/" in event.path,
            )
            if is_judged and event.attempts > calls[event.path]:
                yield "limits/an attempt is counted that never started", f"{run} {event}"


def failures_keep_their_share(record):
    """Failed attempts fill only a fixed share of a history, except for those that a replay needs."""
    share = record.story.get("failures_recorded", FAILURE_EVENTS_MAX)
    steps = {tree[1] for tree in trees(record.story) if tree[0] == "work"}
    steps -= {tree[1] for tree in trees(record.story) if {"once", "part"} & {*tree[2]}}
    for run, histories in record.histories.items():
        for history in record.tally.judged(histories):
            failures = [
                each
                for each in history.of(h.AttemptFailed)
                if each.path.rpartition("/")[2] in steps
                and each.error[0] not in NOT_FAILURES
                and not each.held
            ]
            if len(failures) > share:
                yield "limits/failed attempts exceed their share of a history", f"{run} {failures}"


def _is_failure_or_refusal(event):
    is_refusal = isinstance(event, h.UpdateAnswered) and not event.ok
    return is_refusal or isinstance(event, h.AttemptFailed)


def long_histories_are_reported(record):
    """`HistoryIsLong` is true only in a long history, and always if the last event of its branch made that long."""
    long_after = record.story.get("long_after", NEVER)
    for run, histories in record.histories.items():
        # A retry and a fork keep results from another history.
        fresh = [histories[0], *(new for old, new in pairwise(histories) if old.continued)]
        for history in fresh:
            length_at_log, uncounted = {}, 0
            for position, event in enumerate(history.events):
                scope = getattr(event, "path", "").rpartition("/")[0]
                if _is_failure_or_refusal(event):
                    uncounted += 1
                elif isinstance(event, h.Logged):
                    length_at_log[scope] = position + 1 - uncounted
                elif isinstance(event, h.ValueRecorded) and event.kind == "history_is_long":
                    if not record.tally.judges(copied=record.is_copied(run, event)):
                        continue
                    if event.path.startswith("loop"):
                        is_moved = any(
                            each.do == "migrate" for each in record.requests if each.run == run
                        )
                        if event.value and not is_moved:
                            yield (
                                "limits/a short history is reported as long",
                                f"{run} {event.path}",
                            )
                        continue
                    if event.value and position - uncounted <= long_after:
                        yield "limits/a short history is reported as long", f"{run} {event.path}"
                    if not event.value and length_at_log[scope] > long_after:
                        yield "limits/a long history is reported as short", f"{run} {event.path}"


def retry_delays_hold(record):
    """The attempt after an error that states a retry delay starts no earlier, if that error was recorded."""
    recorded, cancelled = defaultdict(list), defaultdict(list)
    for run, histories in record.histories.items():
        for at, event in (each for history in histories for each in history.timed()):
            if (
                isinstance(event, h.AttemptFailed)
                and event.error[0] == LimitedError.__name__
                and not event.held
            ):
                recorded[run, event.path, event.attempt].append(at)
            elif is_cancellation(event):
                cancelled[run, event.path].append(at)
    for calls in _steps(record):
        for one, other in pairwise(calls):
            ended, times = one.ended or NEVER, recorded[one.run, one.path, one.attempt]
            is_retry = other.attempt > one.attempt and any(
                one.started <= at <= other.started for at in times
            )
            is_judged = is_retry and record.tally.judges(
                # The delay belongs to the step, and not to a saga that asks for its outcome.
                step_cancelled=any(
                    one.started <= at <= other.started + record.slack_ms
                    for at in cancelled[one.run, one.path]
                )
            )
            if is_judged and other.started + record.slack_ms < ended + RETRY_AFTER_S * 1000:
                yield "limits/a retry delay is not kept", f"{one.key} {other.started - ended}"


def parts_run_once(record):
    """A remembered part runs again only after an outage or a retry."""
    calls = {(call.run, key): call for call, key in record.services.parts}
    counts = Counter((call.run, key) for call, key in record.services.parts)
    for (run, key), times in record.tally.judged(counts.items()):
        is_unstored = calls[run, key].options["part"] == "big"
        renewals = len(_renewals(record, calls[run, key])) * is_unstored
        if times > 1 + len(record.outages) + _revivals(record, run) + renewals:
            yield f"limits/a {calls[run, key].options['part']} part is repeated", key


def _queue(record, what, limits, spans):
    """Check spans of (start, end, key) against the limits of their queue."""
    spans, slack = sorted(spans), record.slack_ms
    for n, (started, _, key) in enumerate(spans):
        beside = [other for _, end, other in spans[:n] if end > started + slack]
        if len(beside) >= limits.get("concurrency", NEVER):
            yield f"limits/{what} exceed their concurrency", spans[: n + 1]
        if beside.count(key) >= limits.get("per_key", NEVER):
            yield f"limits/{what} exceed the limit of their key", spans[: n + 1]
        if "rate" in limits or "rate_per_key" in limits:
            since = started - int(limits["per"].removesuffix("s")) * 1000 + slack
            recent = [other for at, _, other in spans[:n] if at > since]
            if len(recent) >= limits.get("rate", NEVER):
                yield f"limits/{what} exceed their rate", spans[: n + 1]
            if recent.count(key) >= limits.get("rate_per_key", NEVER):
                yield f"limits/{what} exceed the rate of their key", spans[: n + 1]


def queues_limit_steps(record):
    """The calls of queued steps keep the limits of their queue."""
    spans = [
        (call.started, call.ended or call.started, call.options["queue"])
        for call in record.services.calls
        if "queue" in call.options
    ]
    yield from _queue(
        record, "steps", record.story.get("step_queue", {}), record.tally.judged(spans)
    )


def _was_queued(request):
    return not request.before or request.before.queue or request.before.turn


def _starts(record, run):
    """Return the generations after the first for which a run requests a new permit."""
    histories = record.histories.get(run, [])
    return [n for n, before in enumerate(histories[:-1], 1) if not before.continued]


def _calls_before(record, request):
    """Return how many calls preceded a request. A retry follows the run's end, which may come while it is in flight."""
    if request.do != "retry" or not request.before or request.before.ended:
        return request.calls_before
    generation = request.before.generation
    ended = record.histories.get(request.run, [])[generation : generation + 1]
    ended_at = max((at for history in ended for at in history.times), default=0)
    return max(request.calls_before, sum(call.started < ended_at for call in record.services.calls))


def _held_at(record, run):
    """Return when a step of a run or of a descendant was first held."""
    histories = (
        each
        for other in record.histories
        if is_within(other, run)
        for each in record.histories[other]
    )
    return min(
        (at for each in histories for at, event in each.timed() if getattr(event, "held", "")),
        default=NEVER,
    )


def _split_at_holds(record, calls):
    """Return a run's calls, split where it has waited for a permit again. A held run that is cancelled needs none."""
    held_at, groups = _held_at(record, calls[0].run), defaultdict(list)
    events = (
        [
            pair
            for each in record.histories[calls[0].run]
            for pair in each.timed()
            if pair[0] >= held_at
        ]
        if held_at < NEVER
        else []
    )
    waits = sorted(
        at - 1 for at, e in events if isinstance(e, h.Paused) and e.reason.startswith(QUEUED)
    )
    cancels = [
        at
        for each in record.histories.get(calls[0].run, ())
        for at, e in each.timed()
        if isinstance(e, h.CancelRequested)
    ]
    until = max(held_at, min(cancels, default=NEVER)) - record.slack_ms
    for call in calls:
        if call.started < until:
            # A call in the millisecond of a request for a permit may be on either side of it.
            groups[bisect(waits, call.started - 2), bisect(waits, call.started)].append(call)
    return groups.values()


def _calls_by_permit(record, run):
    """Return the calls of a run, split wherever it may have ended and started again.

    Times cannot do that, since a generation may end and the next one make a call within one millisecond.
    """
    histories, groups = record.histories.get(run, []), defaultdict(list)
    # A call has the generation of its key, so the calls after a retry mix the old generation with the new one.
    retried = {
        n for n, each in enumerate(histories) if each.events and each.events[0].generation < n
    }
    if record.accepted(run, "retry"):
        retried |= {n for n, each in enumerate(histories) if not each.events}
    starts = [n for n in _starts(record, run) if n not in retried]
    retries = [_calls_before(record, each) for each in record.accepted(run, "retry", "start_again")]
    for call in record.services.calls:
        if call.run == run:
            groups[bisect(starts, call.generation), bisect(retries, call.index)].append(call)
    return groups.values()


def _needs_no_permit(record, first):
    """Return whether a run was cancelled before this first call, while it waited in its queue or was paused there.

    That excuses only a run that may have been admitted before a retry or a restart, or has copied steps by a fork.
    """
    fork = _queued_forks(record).get(first.run)
    if fork and any(
        isinstance(each, h.CancelRequested)
        for history in record.histories[first.run][:1]
        for each in history.events[: _position_of(fork)]
    ):
        return True
    if not (fork or record.accepted(first.run, "retry") or record.restarts(first.run)):
        return False
    starts = _starts(record, first.run)
    for request in reversed(record.accepted(first.run, "cancel", "retry", "start_again")):
        before = request.before
        if _calls_before(record, request) > first.index:
            continue
        if request.do != "cancel":
            if before and before.ended:
                return False
        elif _was_queued(request) or before.status == "paused":
            return not before or not any(before.generation < n <= first.generation for n in starts)
    return False


def _queued_forks(record):
    """Return the requests of the forks that wait in their source's queue, if that has one, by the fork's id."""
    forks = record.accepted(None, "fork")
    return {each.name: each for each in forks if each.name in record.histories}


def _position_of(fork):
    return 1 + fork.action.get("position", 0) % fork.before.events


def _with_forks(record, by_run):
    """Add to a mapping of runs their `_queued_forks`, each with the value of its source."""
    for name, fork in _queued_forks(record).items():
        if fork.run in by_run:
            by_run[name] = by_run[fork.run]
    return by_run


def queues_limit_runs(record):
    """Queued runs work within the concurrency of their queue, unless `resume` has started them."""
    spans, started = [], {f"r{n}": options for n, options in enumerate(record.story["runs"])}
    for run, options in _with_forks(record, started).items():
        jumped = any(map(_was_queued, record.accepted(run, "resume")))
        if "queue" not in options:
            continue
        for calls in _calls_by_permit(record, run):
            if record.tally.judges(
                resumed=jumped, cancelled_in_queue=_needs_no_permit(record, calls[0])
            ):
                spans += [
                    (each[0].started, each[-1].started, options["queue"])
                    for each in _split_at_holds(record, calls)
                ]
    # A run's first call may come long after its admission, so the services cannot see the rate.
    limits = {key: n for key, n in record.story.get("run_queue", {}).items() if "rate" not in key}
    yield from _queue(record, "runs", limits, spans)


def queues_limit_children(record):
    """Queued children work within the concurrency of their queue, until a request takes them out of its control."""
    spans = []
    requests = {e.id: e for each in _all_histories(record) for e in each.of(h.ChildRequested)}
    for child, request in requests.items():
        if not request.queue or child not in record.histories:
            continue
        lifts = record.accepted(child, "resume") + record.inherited(child, "retry", "start_again")
        calls = [call for call in record.services.calls if call.run == child]
        if calls and record.tally.judges(
            resumed_or_retried=record.has_preceded(record.views[child].ended_at or NEVER, lifts)
        ):
            for each in _split_at_holds(record, calls):
                # A plain function may outlast its run, or the hold of its step.
                end = min(each[-1].ended or NEVER, record.views[child].ended_at or NEVER)
                may_outlast = each[-1].options.get("plain") and _held_at(record, child) < end
                spans.append(
                    (each[0].started, each[-1].started if may_outlast else end, request.key)
                )
    limits = {key: n for key, n in record.story.get("child_queue", {}).items() if "rate" not in key}
    yield from _queue(record, "children", limits, spans)


def _all_histories(record):
    return [history for histories in record.histories.values() for history in histories]


class _Wait(NamedTuple):
    """The time that a run has spent in a queue, and whether the queue ended that."""

    key: str
    priority: int
    since: int
    until: int
    admitted: bool


def _waits(record, queue):
    """Yield the first wait in a queue of each generation of the runs and children."""
    places = {
        f"r{n}": (run.get("queue"), run.get("priority", 5))
        for n, run in enumerate(record.story["runs"])
    }
    for history in _all_histories(record):
        places |= {each.id: (each.key, each.priority) for each in history.of(h.ChildRequested)}
    ends = h.Paused | h.Resumed | h.CancelRequested | h.RunEnded
    places, forks = _with_forks(record, places), _queued_forks(record)
    for run, histories in record.histories.items():
        is_fork = run.startswith("f") and "/" not in run
        for number, history in enumerate(each for each in histories if each.events):
            timed = [*history.timed()]
            if is_fork and not number:  # The copied events have the wait of its source.
                own = timed[_position_of(forks[run]) :] if run in forks else ()
                timed = dropwhile(lambda each: not isinstance(each[1], h.Paused), own)
            match [(at, event) for at, event in timed if isinstance(event, ends)]:
                case [(since, h.Paused(reason)), (until, end), *rest] if (
                    reason == f"{QUEUED}{queue}"
                ):
                    is_cancelled = any(
                        at == until and isinstance(each, h.CancelRequested) for at, each in rest
                    )
                    admitted = isinstance(end, h.Resumed) and not is_cancelled
                    # A signal starts any other run with the key and the priority of `r0`.
                    yield _Wait(*places.get(run, places["r0"]), since, until, admitted)


def fair_queues_take_turns(record):
    """No key is admitted twice while another key of the same priority waits for its turn."""
    flips = [each for each in record.accepted(None, "set_queue") if each.action.get("flip")]
    changes = flips + record.accepted(None, "resume", "retry", "start_again")
    margin = DELIVERY_MS + record.slack_ms
    for queue, setting in ("runs", "run_queue"), ("children", "child_queue"):
        limits = record.story.get(setting, {})
        is_keyed = "per_key" in limits or "rate_per_key" in limits
        # With more permits, a key that holds fewer goes first.
        if not limits.get("fair") or limits.get("concurrency", 1) > 1 or is_keyed:
            continue
        waits = sorted(_waits(record, queue), key=lambda wait: wait.until)
        for one, other in combinations([each for each in waits if each.admitted], 2):
            low, high = one.until - margin, other.until + margin
            if not record.tally.judges(
                after_change=record.has_preceded(high, changes),
                after_outage=record.had_outage(high),
            ):
                continue
            served = {each.key for each in waits if low <= each.until <= high}
            for each in waits if one.key == other.key and one.until < other.until else ():
                is_passed = each.key not in served and each.since < low and each.until > high
                if is_passed and each.priority <= other.priority:
                    yield "limits/a fair queue passes over a key", f"{one} {other} {each}"


def schedules_keep_their_overlap_rule(record):
    """Runs of a schedule overlap only if it allows that, or if an operator has started one."""
    overlap = record.story.get("schedule", {}).get("overlap", "skip")
    if overlap == "allow":
        return
    manual = record.accepted(None, "trigger_schedule", "backfill_schedule", "retry")
    views = [view for view in record.views.values() if is_scheduled(view.id)]
    views = [view for view in views if not record.restarts(view.id)]
    # A run may start, be cancelled and be followed by the next within one millisecond.
    views.sort(key=lambda view: (view.started_at, view.ended_at or NEVER))
    for one, other in pairwise(views):
        until = max(one.ended_at or NEVER, other.started_at)
        is_judged = record.tally.judges(
            after_manual_start=record.has_preceded(until, manual),
            held=_held_at(record, one.id) <= other.started_at + record.slack_ms,
        )
        if is_judged and other.started_at + record.slack_ms < (one.ended_at or NEVER):
            yield "limits/runs of a schedule overlap", f"{overlap} {one.id} {other.id}"


def timers_are_on_time(record):
    """A timer never fires early, and fires late only in a run that was stopped."""
    stops = record.accepted(None, "pause", "set_queue", "migrate")
    parks = any(tree[0] == "bug" for tree in trees(record.story))
    for run, histories in record.histories.items():
        for history in histories:
            due = {}
            for at, event in history.timed():
                if isinstance(event, h.TimerStarted):
                    due[event.path] = event.due
                elif isinstance(event, h.TimerFired) and event.path in due:
                    late = at - due[event.path]
                    if late < -record.slack_ms:
                        yield "limits/a timer is early", f"{run} {event.path} {late}"
                    is_judged = record.tally.judges(
                        after_outage=record.had_outage(at),
                        after_stop=record.has_preceded(at, stops),
                        after_retry=record.has_preceded(at, record.inherited(run, "retry")),
                        may_park=parks,
                        in_fork=run.startswith("f"),
                    )
                    if is_judged and late > LATE_MS:
                        yield "limits/a timer is late", f"{run} {event.path} {late}"


def attempts_keep_their_time(record):
    """No async attempt outlasts its timeout, and no attempt starts after its deadline."""
    for calls in _steps(record):
        first, options = calls[0], calls[0].options
        limit = min(options.get(each, NEVER) for each in ("timeout", "heartbeat")) * 1000
        deadline = first.started + options.get("deadline", NEVER) * 1000
        revivals = record.inherited(first.run, "retry", "start_again")
        for call in calls:
            ended = call.started if options.get("plain") else call.ended or record.ended_at
            if ended - call.started > limit + OVERRUN_MS:
                yield f"limits/{call.service} outlasts its timeout", call.key
            is_judged = "deadline" in options and record.tally.judges(
                may_resolve_outcome=first.service != "work",
                after_outage=record.had_outage(ended),
                after_retry=record.has_preceded(ended, revivals),
                after_verdict=record.has_preceded(ended, _renewals(record, call)),
                repeatable_in_doubt="idempotent" in options
                and _has_default_retries(options)
                and any(
                    each.has_worked or each.behavior == "503"
                    for each in calls
                    if each.index < call.index
                ),
            )
            if is_judged and ended > deadline + OVERRUN_MS:
                yield "limits/work outlasts its deadline", f"{call.key} {ended - first.started}"


LAWS = (
    attempts_keep_their_policy,
    counted_attempts_have_started,
    failures_keep_their_share,
    long_histories_are_reported,
    retry_delays_hold,
    parts_run_once,
    queues_limit_steps,
    queues_limit_runs,
    queues_limit_children,
    fair_queues_take_turns,
    schedules_keep_their_overlap_rule,
    timers_are_on_time,
    attempts_keep_their_time,
)
