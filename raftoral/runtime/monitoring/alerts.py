"""`Alerts`: tells a person when something needs attention, once for each cause.

A bank is down, and 1,000 payouts are *held*: they wait for an operator, who does not know that yet. A hook for each run
would call 1,000 times, and would be lost with its node. So we compare the present causes with the open alerts instead.
A *cause* is a reason that runs share, such as one error at one step. Each open alert is a run of a built-in workflow,
whose id is a digest of its cause. One node compares the causes with those runs, and sends each run a *report*
(`Watch`). The run decides whether that is worth a page, and reminds by its own timer.

To *page* is to call the application's activity, which tells a person. The alerts' runs are the only durable state. So a
report may be repeated or come from two nodes, and a page survives crashes as any step does.
`raftoral.runtime.monitoring.alert_passes` makes the comparisons on a node, and the in-memory engine `World` in a test.
"""

from __future__ import annotations

import shlex
from dataclasses import dataclass, field, replace
from datetime import datetime  # noqa: TC003 - a workflow's annotations are evaluated
from hashlib import sha256
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple

from raftoral.advice.wording import did_you_mean, plural
from raftoral.codec import pack_record
from raftoral.errors import UsageError, WorkflowFailed
from raftoral.interface.explanations import cause_line
from raftoral.registry.calls import why_arguments_mismatch
from raftoral.replay.effects import (
    Activity,
    Compute,
    ContinueAsNew,
    Flow,
    Now,
    ReceiveSignal,
    Workflow,
)
from raftoral.replay.effects.activities import as_bound
from raftoral.replay.effects.base import positive_span
from raftoral.replay.effects.definitions import ALERTS_PREFIX, BuiltIn
from raftoral.replay.effects.tasks import workflow_in
from raftoral.runtime.visibility.causes import CAUSES_MAX, Selection

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator

    from raftoral.interface.views import AttentionView, CauseView
    from raftoral.replay.effects import Span

REPORT: Final = "report"
"""The name of the signal that carries a report. It starts the alert's run if that is absent or has completed."""

NO_WORKER, DAMAGED = "no_worker", "damaged"
"""Two kinds of causes: no worker has a step's activity; the application's database has lost a run's commits."""
DEFAULT_KINDS: Final = (
    "held", "in_doubt", "failed", "overdue", "parked", "failing", "skipping", "unread", NO_WORKER, DAMAGED
)  # fmt: skip
KINDS: Final = (*DEFAULT_KINDS, "cancelling", "delayed", "waits", "paused")
"""All kinds of causes. Those that do not explain themselves are:

    in_doubt    a step may have done its work, and needs an operator's verdict
    overdue     a time limit has cancelled the run
    parked      the run has stopped, as at a bug in its code
    failing     a step is at its fifth attempt or later
    skipping    the run makes its schedule skip start times
    unread      a topic has dropped an event that no run has received
    delayed     the run is delayed, and its version is retired
    waits       the run waits for a signal
"""

_OF_OWNERS: Final = ("failing", "cancelling", "waits", NO_WORKER)
"""The kinds that only a run's *owner*, the node that executes it, knows. They vanish while it does not respond."""

CLEAR_AFTER_MS: Final = 15_000
"""How long a cause must be gone, so that one which comes and goes stays one alert."""
TAKEOVER_MS: Final = 60_000
"""Replaces `CLEAR_AFTER_MS` for those kinds while a node does not respond, since its runs first need new owners."""
REFRESH_MS: Final = 60_000
"""A run learns of a small change of its cause at most this often."""

ACTIVITY_NAME_MAX: Final = 120
PAGE_ATTEMPTS: Final = 1_000_000
"""So many that a page is in effect attempted until it succeeds."""

SOURCE: Final = """\
def alert(last, paged, remind_at):
    report = yield from ReceiveSignal("report").timeout(until(remind_at))
    if is_worth_a_page(report, last, paged):
        yield from Compute("page", page, report).best_effort()
    if report.state != "cleared":
        yield from ContinueAsNew(report, paged, remind_at)
"""
"""A sketch that stands for the workflow's code in hashes and views. It never changes, so an upgrade of Raftoral does
not count as an edit of the alerts' workflow. The real code is in `Alerts.__init__`.
"""


@dataclass(frozen=True, slots=True)
class Alert:
    """What `Alerts` passes to its activity. ``text`` says it all in one line.

    ``state`` is ``open`` at first, ``still`` when the cause has doubled or lasts, and ``cleared`` at its end. ``id`` is
    the same for all pages of one cause, and names its run. The other fields are those of `CauseView`, as last seen.
    """

    id: str
    state: Literal["open", "still", "cleared"]
    text: str = ""
    kind: str = ""
    workflow: str = ""
    version: int = 0
    step: str = ""
    error: str = ""
    runs: int = 0
    examples: list[str] = field(default_factory=list)
    where: str = ""
    message: str = ""


class Alerts(BuiltIn):
    """Calls the activity ``page`` with an `Alert` when a cause of `Node.attention` opens, doubles, lasts and clears.

    ``ON_CALL = Alerts(page)``; `Registry.of` finds it. The cluster pages once for each cause, however many runs and
    nodes it has. ``page`` is attempted until it succeeds, so it may be called twice for one page. An alert that lasts
    is repeated after each ``remind``.

    ``kinds`` selects kinds of causes; by default all but cancelling, delayed, waits and paused. ``workflows`` selects
    the causes of some workflows and topics. An error's message may quote values, so an alert has it only with
    ``messages``.
    """

    source = SOURCE

    def __init__(
        self,
        page: Activity[[Alert], Any],
        *,
        remind: Span = "4h",
        kinds: Iterable[str] = DEFAULT_KINDS,
        workflows: Iterable[str | Workflow[Any, Any]] | None = None,
        messages: bool = False,
    ) -> None:
        self.activity = page = _checked_page(as_bound(page))
        self.kinds, self.messages = _checked_kinds(kinds), bool(messages)
        self.workflows = None if workflows is None else _checked_names(workflows)
        period = positive_span(remind, "remind")

        # The built-in workflow. It handles one report or reminder, and then continues as new, with a fresh history.
        # `last` is the previous report, and `remind_at` the time of the next reminder. `paged` is the number of runs at
        # the last page, or the lowest number since then, and a page is due when that has doubled. So after a page for
        # 100 runs, the next is for 200; but if they first fall to 10, it is for 20. Clusters store the histories of
        # this function, so every later release must replay them.
        def alert(
            last: Alert | None = None, paged: int = 0, remind_at: datetime | None = None
        ) -> Flow[None]:
            # Reports come from `Watch`. So no person is expected to send one (`unattended`), and this wait is not
            # itself listed as needing attention. Nor does one come through the outbox, a table of messages in the
            # application's database, so the timeout need not wait for that table to be read.
            wait = ReceiveSignal(REPORT, Alert, unattended=True, outbox=False)
            report: Alert | None
            # A new run has not paged yet, and so has nothing to remind of. Later, `report` is None if the wait times
            # out.
            if remind_at is None:
                report = yield from wait
            else:
                report = yield from wait.timeout(remind_at - (yield from Now()))
            if report is not None and report.state == "cleared":
                # Without `last`, nobody was paged for this alert, so there is nothing to take back.
                if last is not None:
                    yield from _page(page, last, "cleared")
                return
            latest = report or last
            assert latest is not None, "the first generation waits for a report"
            # No report means that the reminder is due. The first report always pages, since `paged` is 0.
            if report is None or latest.runs >= 2 * paged:
                yield from _page(page, latest, "still" if last else "open")
                paged, remind_at = latest.runs, (yield from Now()) + period
            yield from ContinueAsNew(latest, min(paged, latest.runs), remind_at)

        super().__init__(ALERTS_PREFIX + page.name, 1, alert, signals={REPORT: Alert}, updates={})

    def __repr__(self) -> str:
        return f"Alerts({self.activity.name})"


def _page(
    page: Activity[[Alert], Any], alert: Alert, state: Literal["open", "still", "cleared"]
) -> Flow[None]:
    """Call ``page``. A failure never makes the step wait for an operator, since nobody would be told of that."""
    step = Compute("page", page, replace(alert, state=state, text=f"{state}: {alert.text}"))
    # `best_effort` raises a final failure in the workflow instead of holding the step. With `allow_changed_arguments`,
    # a replay accepts an `Alert` that differs from the recorded one.
    step = step.best_effort().retry(PAGE_ATTEMPTS, first="1s").allow_changed_arguments()
    try:
        # The activity has no timeout of its own. Give each attempt one, so that a call that hangs is retried.
        if not page.attempt_timeout:
            step = step.timeout("1m")
        yield from step
    except WorkflowFailed:
        # The step has failed for good, as with a result that cannot be stored. The alert goes on without this page.
        return


def _checked_page(page: Any) -> Activity[[Alert], Any]:
    if not isinstance(page, Activity):
        raise UsageError(
            f"`Alerts` takes an activity, not {page!r:.60}; decorate the function with @activity"
        )
    # The activity is a method, and was given without its instance.
    if page.needs_object(()):
        raise UsageError(
            f"`Alerts` needs the activity {page.name} with its object, such as `chat.page`"
        )
    # Check a call with one positional argument and no keywords.
    if why_arguments_mismatch(page.function, 1, ()):
        raise UsageError(
            f"activity {page.name} must take one argument for `Alerts`: write `(alert: Alert)`"
        )
    if len(page.name) > ACTIVITY_NAME_MAX:
        raise UsageError(
            f"the activity of `Alerts` has a name of at most {ACTIVITY_NAME_MAX} characters"
        )
    return page


def _listed(given: Iterable[Any], option: str) -> list[Any]:
    """Return the items of an option. Raises `UsageError` for none, and for a single item that is not in a list."""
    if isinstance(given, str | Workflow) or not (items := [*given]):
        raise UsageError(
            f"`{option}` of `Alerts` takes a list with at least one item; to have the default, omit it"
        )
    return items


def _checked_kinds(kinds: Iterable[str]) -> frozenset[str]:
    for each in (listed := _listed(kinds, "kinds")):
        if each not in KINDS:
            advice = did_you_mean(str(each), KINDS) or f"; the kinds are {', '.join(KINDS)}"
            raise UsageError(f"{each!r:.60} is no kind of alert{advice}")
    return frozenset(listed)


def _checked_names(workflows: Iterable[object]) -> frozenset[str]:
    names = set()
    for each in _listed(workflows, "workflows"):
        if (workflow := workflow_in(each)) is None and not isinstance(each, str):
            raise UsageError(
                f"`workflows` of `Alerts` takes workflows, topics and names, not {each!r:.60}"
            )
        names.add(workflow.name if workflow else str(each))
    return frozenset(names)


def _advice(cause: CauseView) -> str:
    """Return the command that tells a woken person what to do."""
    # "skipping" concerns a schedule and "unread" a topic, so showing a run would not explain them.
    is_of_run = cause.examples and cause.kind not in ("skipping", "unread")
    command = f"show {shlex.quote(cause.examples[0])}" if is_of_run else "attention"
    return f"see `raftoral {command}`"


class _Sent(NamedTuple):
    """The last report to an alert's run: how many ``runs`` had its cause, and when it was sent, in milliseconds."""

    runs: int
    at: int


class Watch:
    """Compares the causes with the open alerts of one `Alerts`. Forgetting its state only repeats reports."""

    def __init__(self, alerts: Alerts) -> None:
        self.alerts = alerts
        self.prefix = f"{alerts.name}:"
        """The start of the ids of the alerts' runs. The kind and the cause's digest follow, as in ``held-3f9a...``."""
        self.selection = Selection(sorted(alerts.kinds), sorted(alerts.workflows or ()))
        self._sent: dict[str, _Sent] = {}
        """The last report to each alert, by its id."""
        self._gone_since: dict[str, int] = {}
        """For each open alert whose cause is gone, when that was first noticed."""

    def reports(self, view: AttentionView, open_ids: Collection[str], now: int) -> list[Alert]:
        """Return the reports to send. Call `on_sent` after each.

        ``view`` has the present causes in `selection`, and ``open_ids`` the ids of the open alerts.
        """
        present = self._alerts_of(view.causes)
        # Forget the alerts that have closed. If their cause returns, it is then reported as new.
        self._sent = {key: each for key, each in self._sent.items() if key in open_ids}
        # An open alert whose cause is gone is cleared only after a while (`_patience`). If the cause returns meanwhile,
        # the alert leaves `_gone_since`, and the wait starts afresh the next time.
        gone = [
            each
            for each in open_ids
            if each not in present and not self._may_be_omitted(view, each)
        ]
        self._gone_since = {each: self._gone_since.get(each, now) for each in gone}
        cleared = [
            Alert(each, "cleared")
            for each, since in self._gone_since.items()
            if now - since >= self._patience(view, each) and not self._is_reported_cleared(each)
        ]
        news = [each for each in present.values() if self._is_news(each, now)]
        return news + cleared

    def on_sent(self, report: Alert, now: int) -> None:
        """Note that a run has got its report."""
        self._sent[report.id] = _Sent(report.runs, now)

    def clear_times(self) -> Iterator[int]:
        """Yield the times at which the alerts whose causes are gone may be cleared."""
        return (since + CLEAR_AFTER_MS for since in self._gone_since.values())

    def _is_news(self, alert: Alert, now: int) -> bool:
        """Return whether a cause is new, has grown by a quarter, or has changed and was last reported long ago."""
        # A new cause counts as one that had 0 runs, and so has grown.
        last = self._sent.get(alert.id, _Sent(runs=0, at=0))
        has_grown = 4 * alert.runs >= 5 * last.runs
        return has_grown or (alert.runs != last.runs and now - last.at >= REFRESH_MS)

    def _is_reported_cleared(self, alert_id: str) -> bool:
        """Return whether an alert's last report was "cleared", which has 0 runs. It need not be sent twice."""
        return alert_id in self._sent and self._sent[alert_id].runs == 0

    def _kind_of(self, alert_id: str) -> str:
        return alert_id.removeprefix(self.prefix).partition("-")[0]

    def _may_be_omitted(self, view: AttentionView, alert_id: str) -> bool:
        """Return whether the view may lack a cause only because it has too many of that kind."""
        kind = self._kind_of(alert_id)
        # `view.more` says that the list of causes was cut short.
        return view.more and sum(each.kind == kind for each in view.causes) >= CAUSES_MAX

    def _patience(self, view: AttentionView, alert_id: str) -> int:
        """Return for how many milliseconds a cause must be gone before its alert is cleared."""
        # `view.silent` lists the nodes that do not respond.
        if view.silent and self._kind_of(alert_id) in _OF_OWNERS:
            return TAKEOVER_MS
        return CLEAR_AFTER_MS

    def _alerts_of(self, causes: Iterable[CauseView]) -> dict[str, Alert]:
        """Return the selected causes by their ids. Those that differ only in their messages are one."""
        merged = dict[str, "CauseView"]()
        for cause in causes:
            if cause.kind in self.alerts.kinds:
                # What identifies a cause besides its kind. Its message is no part of that.
                fields = [cause.workflow, cause.version, cause.step, cause.error, cause.in_doubt]
                key = f"{self.prefix}{cause.kind}-{sha256(pack_record(fields)).hexdigest()[:16]}"
                first = merged.get(key)
                merged[key] = replace(first, runs=first.runs + cause.runs) if first else cause
        return {key: self._alert_of(key, cause) for key, cause in merged.items()}

    def _alert_of(self, alert_id: str, cause: CauseView) -> Alert:
        if not self.alerts.messages:
            cause = replace(cause, message="")
        if cause.kind == NO_WORKER:
            text = f"{cause.step} has no worker ({plural(cause.runs, 'step')})"
        elif cause.kind == DAMAGED:
            text = f"A database has lost commits ({plural(cause.runs, 'run')}, such as {cause.examples[0]})"
        else:
            text = f"{cause_line(cause)} ({plural(cause.runs, 'run')} of {cause.workflow}, such as {cause.examples[0]})"
        return Alert(
            id=alert_id,
            state="open",
            text=f"{text}; {_advice(cause)}",
            kind=cause.kind,
            workflow=cause.workflow,
            version=cause.version,
            step=cause.step,
            error=cause.error,
            runs=cause.runs,
            examples=cause.examples,
            where=cause.where,
            message=cause.message,
        )
