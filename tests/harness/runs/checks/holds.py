"""No work is hidden or done twice, a verdict counts once, and the stored holds agree with the histories."""

from __future__ import annotations

from collections import Counter
from itertools import pairwise

from raftoral import ResultExpired, UnknownRun
from raftoral.replay import history as h
from tests.harness.runs.checks.steps import is_cancellation, steps_of
from tests.harness.runs.reading import open_holds, subject_of
from tests.harness.runs.record import NEVER

LISTED_MAX = 20


def _is_listed(record, step):
    """Return whether a step is listed as ended in doubt, or was until an operator closed the entry."""
    run, path = step.calls[0].run, step.calls[0].path
    views, recorded = [record.views[run]], {each.reason for each in step.of(h.StepResolved)}
    views += [
        each.before
        for each in record.accepted(run, "resolve")
        if subject_of(each.name.partition("@")[0]) == path and each.message_id not in recorded
    ]
    return any(
        hold.in_doubt and subject_of(hold.path.partition("@")[0]) == path
        for view in views
        for hold in view.holds
    )


def _is_purged_hold(record, step):
    """Return whether a step was held in a run that was deleted or has expired, and whose id a new run has taken."""
    run = step.calls[0].run
    may_be_purged = "retention" in record.story or record.inherited(run, "delete")
    is_replaced = step.histories[-1].times[-1] < record.views[run].started_at
    return may_be_purged and is_replaced and any(each.held for each in step.of(h.AttemptFailed))


def _precedes(record, at, call, *, is_retried):
    """Return whether an event came before a call. In one millisecond, only a retry between them shows that."""
    retries = record.accepted(call.run, "retry") if is_retried else ()
    return at < call.started - record.slack_ms or any(
        each.outcome == "ok" and at <= each.started and each.calls_before <= call.index
        for each in retries
    )


def _given_up_keys(record, step):
    """Return the keys of a step that a retry with new keys has left behind."""
    retries = record.inherited(step.calls[0].run, "retry")
    last = max((each.calls_before for each in retries if "new_keys" in each.action), default=0)
    return {each.key for each in step.calls} - {e.key for e in step.calls if e.index >= last}


def lasting_work_is_known(record):
    """Work that nobody compensated is its step's result, and has one key. The reference names each exemption."""
    for step in steps_of(record):
        first, worked = step.calls[0], [call for call in step.calls if call.has_worked]
        if first.service not in ("work", "book", "open") or not worked:
            continue
        lasting = {call.key for call in worked} - record.services.released.keys()
        current = lasting - _given_up_keys(record, step)
        ends = [each for each in step.of(h.ActivityEnded) if each.path == first.path]
        is_known = any(each.ok for each in step.of(h.ActivityEnded))
        # A failure before a retry of the run hides none of the work that followed.
        is_raised = any(
            each in ends and not (each.ok or is_cancellation(each))
            for history in step.histories
            for at, each in history.timed()
            if not _precedes(record, at, worked[0], is_retried=history is not step.histories[-1])
        )
        if len(lasting) <= is_known and not (lasting and is_raised and not ends[-1].ok):
            record.tally.judges()
        elif record.tally.judges(
            best_effort=first.options.get("best_effort"),
            declared_error_after_work=sum(not record.services.is_hidden(key) for key in lasting)
            <= is_known
            and any(map(record.services.is_hidden, lasting)),
            stopped_and_listed=len(lasting) == 1 and not is_raised and _is_listed(record, step),
            listed_until_purged=len(lasting) == 1
            and not is_raised
            and _is_purged_hold(record, step),
            new_keys=current != lasting
            and not is_raised
            and len(current) <= (is_known or _is_listed(record, step)),
            compensation_skipped=any(
                each.name.removesuffix("#outcome") == f"undo/{first.path}"
                for each in record.accepted(first.run, "skip")
            ),
        ):
            what = "is done under two keys" if len(lasting) > 1 else "is hidden"
            yield f"accounting/lasting work {what}", f"{sorted(lasting)} {ends}"


def listed_steps_are_in_doubt(record):
    """A step that was held is no longer listed once it has a result, or had no effect.

    A failed compensation is, and so is work that a cancelled saga could not undo.
    """
    for step in steps_of(record):
        run, path = step.calls[0].run, step.calls[0].path
        ends = step._replace(histories=step.histories[-1:]).of(h.ActivityEnded)
        is_known = ends and (ends[-1].ok or ends[-1].outcome == "no_effect")
        is_current = step.histories[-1] is record.histories[run][-1]
        if is_known and is_current and not ends[-1].ok and path.startswith("undo/"):
            is_closed = any(each.name == path for each in record.accepted(run, "resolve"))
            is_listed = any(each.path == path for each in record.views[run].holds)
            if record.tally.judges(closed=is_closed) and not is_listed:
                yield "accounting/a failed compensation is not listed", f"{run} {path}"
        elif is_known and is_current and any(each.held for each in step.of(h.AttemptFailed)):
            record.tally.judges()
            kept = {p for end in step.histories[-1].of(h.RunEnded) for p, _ in end.kept or ()}
            listed = [each for each in record.views[run].holds if subject_of(each.path) == path]
            if any(each.in_doubt or path not in kept for each in listed):
                yield "agreement/a step with a known outcome stays listed", f"{run} {path}"


def _may_be_repeated(options):
    """Return whether a step's author has said that an attempt may follow one that has worked."""
    is_best_effort = {"best_effort", "tries"} <= {*options}
    return ("idempotent" in options or is_best_effort) and "once" not in options


def _held_at(step, call):
    """Return when a call's own failure was recorded as a hold. No later crash excuses its repetition."""
    failures = ((at, e) for at, e in step.events if isinstance(e, h.AttemptFailed) and e.held)
    times = (at for at, e in failures if e.attempt == call.attempt and at >= call.started)
    return min(times, default=NEVER)


def only_repeatable_work_is_repeated(record):
    """By the services' own ledger, no other attempt is repeated, unless a verdict says so or its node is lost."""
    for step in steps_of(record):
        first = step.calls[0]
        if first.service == "close":
            continue
        verdicts = [
            each
            for each in record.accepted(first.run, "resolve")
            if subject_of(each.name) == first.path
            and (not each.action.get("bulk") or record.services.is_hidden(first.key))
        ]
        for one, other in pairwise([*step.calls, None]):
            if not one.has_worked or _may_be_repeated(one.options):
                continue
            held_at = _held_at(step, one)
            if other is None or any(
                one.index < e.calls_before <= other.index and e.action["verdict"] == "again"
                for e in verdicts
            ):
                record.tally.judges()
            elif record.tally.judges(
                node_lost="once" not in first.options
                and any(
                    start <= min(other.started, held_at + record.slack_ms)
                    and one.started <= end + record.slack_ms
                    for start, end in record.outages
                ),
                declared_error_after_work=len(step.histories) > 1
                and record.services.is_hidden(one.key),
            ):
                yield "accounting/work is repeated without a verdict", other.key


def verdicts_count_once(record):
    """An acknowledged verdict is recorded once and carried out. A late one is refused."""
    for request in record.requests:
        if not request.do.startswith("resolve"):
            continue
        histories = record.histories.get(request.run, ())
        is_gone = isinstance(request.value, UnknownRun | ResultExpired)
        is_unnamed = any(not e.reason for each in histories for e in each.of(h.StepResolved))
        if not record.tally.judges(
            expired=is_gone or not all(each.events for each in histories), in_world=is_unnamed
        ):
            continue
        detail = f"{request.run} {request.name} {request.value!r}"
        count = max(
            sum(e.reason == request.message_id for e in each.of(h.StepResolved))
            for each in histories
        )
        ends = [e for each in histories for e in each.of(h.ActivityEnded) if e.path == request.name]
        may_close = any(
            each.ended for each in request.before.holds if each.path == request.name
        ) or any(map(is_cancellation, ends))
        allowed = {"ok": (1, 1 - may_close), "refused": (0,), "unknown": (0, 1)}[request.outcome]
        if count not in allowed:
            yield "accounting/a verdict's history contradicts its response", detail
        if (request.do, request.outcome) == ("resolve_late", "ok"):
            yield "accounting/a late verdict is accepted", detail
    for run, histories in record.histories.items():
        for history in histories:
            stated = {}
            for event in history.of(h.StepResolved | h.ActivityEnded):
                if isinstance(event, h.StepResolved):
                    stated[event.path] = event.verdict
                elif stated.pop(event.path, "") == ("fail" if event.ok else "done"):
                    yield "accounting/a step ends against its verdict", f"{run} {event}"


# ------------------------------------------------------------------ the stored holds
def _holders(view, views, history):
    """Return the runs that a run may name as ``held``; none if anything else can continue it."""
    children = {each.path: views.get(each.id) for each in history.of(h.ChildRequested)}
    holders = set()
    for wait in view.standing if view.status == "running" else ():
        if wait.kind == "verdict" or (wait.held and not wait.due):
            holders.add(view.id)
        elif wait.kind == "call" and (child := children[wait.path]) and child.held:
            holders.add(child.held)
        elif wait.kind not in ("signal", "update") or wait.due:
            return set()
    return holders


async def stored_holds(player, listed):
    """Yield where the holds in `show`, lists and `attention` differ from the histories, also after a deletion."""
    node, views = player.node, {each.id: each for each in listed}
    for run in views:
        view, history = await player.show(run), await player.history(run)
        if view is None or len(history.events) != view.events:
            continue
        shown = {each.path: each.in_doubt for each in view.holds if not each.ended}
        if shown != open_holds(history.events):
            yield "agreement/the held steps differ from the history", f"{run} {view.holds}"
        # A paused run keeps its mark, which only its parent shows.
        is_known = len(view.standing) < LISTED_MAX and not any(
            each.parent == run and each.status in ("paused", "parked") for each in listed
        )
        if is_known and view.held not in (_holders(view, views, history) or {""}):
            yield (
                "agreement/a run's mark differs from its waits",
                f"{run} {view.held!r} {view.standing}",
            )
    found = {each.id for each in await node.list(where="held == true", limit=1000)}
    if found != {each.id for each in listed if each.holds or each.held}:
        yield "agreement/the filter of held runs differs from list", found
    counts, causes = Counter(), (await node.attention()).causes
    for cause in causes:
        counts[cause.kind] += cause.runs * (cause.kind in ("held", "in_doubt"))
    if counts != Counter(
        "in_doubt" if each.holds[0].ended else "held" for each in listed if each.holds
    ):
        yield "agreement/attention miscounts the held runs", counts
    doubted = {each.id for each in listed if any(h.in_doubt and not h.ended for h in each.holds)}
    for cause in causes:
        if cause.kind == "held" and any(
            (run in doubted) != cause.in_doubt for run in cause.examples
        ):
            yield "agreement/attention mixes steps in doubt with others", cause


LAWS = (
    lasting_work_is_known,
    listed_steps_are_in_doubt,
    only_repeatable_work_is_repeated,
    verdicts_count_once,
)
