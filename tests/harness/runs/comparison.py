"""The law that two places agree on a story.

Histories cannot simply be equal: steps that are due together end in either order, a caller's request meets a run
one step earlier or later, and a crash repeats an attempt. So the law is about the *first* difference:

    Read two histories of a run side by side, as sequences of `Step`. The first steps that differ must be a choice
    that timing is free to make. If there is no such step, the run ends in the same way with the same result.

After a free choice the runs have different inputs, so nothing more is compared; the other laws still judge each
of them. Until then, later generations and the children are compared in the same way.
"""

from __future__ import annotations

import re
from collections import Counter
from itertools import takewhile
from typing import NamedTuple

from raftoral.replay import history as h
from tests.harness.runs.record import arguments
from tests.harness.runs.story import trees

DIFFER = "agreement/places differ"

_BRANCH = re.compile(r"((?:race|parallel|each|tolerate|enough|either|tally)\d+)(?:\[i?|/b)(\d)")
_ORDERLESS = ("parallel", "each")
"""Groups that, as long as no branch fails, do the same whichever branch is first."""
_FROM_CALLERS = ("cancel", "terminate", "skip", "callback", "verdict")


class Step(NamedTuple):
    """Something that a run has seen or done, without times, payloads and the spelling of its language."""

    kind: str
    branches: tuple[tuple[str, str], ...] = ()
    """The group and the number of each branch that the step is in, outermost first."""
    name: str = ""
    outcome: object = None


def _step(kind, path, outcome=None, *, named=True):
    names = re.findall(r"[a-z]+\d+(?:[-_](?:open|close|publish|input|again))?(?=$|#|/)", path)
    name = names[-1].replace("_", "-") if named else ""
    return Step(kind, tuple(_BRANCH.findall(path)), name, outcome)


def _kept(record, values):
    """Return a result with the step in place of each booking's key, and without payloads and random values."""
    steps = {
        call.key: _step("booking", call.path)
        for call in record.services.calls
        if call.service == "book"
    }
    return tuple(steps.get(value, value if value == "=None" else value[0]) for value in values)


def _steps(record, history):
    for event in history.events:
        match event:
            case h.AskEnded(path, _, ok, value):
                kind = "compensation" if "undo/" in path else "ask"
                yield _step(kind, path, (ok or value[0],), named=False)
            case h.ActivityEnded(path, _, ok, value, attempts) if "undo/" in path:
                yield _step(
                    "compensation", path, (ok or value[0], attempts), named="send#" not in path
                )
            case h.ActivityEnded(path, _, ok, value, attempts):
                # An outage can make the outcome unknown without adding an attempt.
                doubt = ["unknown"] if record.outages and event.outcome == "unknown" else []
                yield _step("activity", path, (ok or value[0], attempts, *doubt))
            case h.TimerFired(path):
                yield _step("timer", path, named=False)
            case (
                h.SignalReceived(path) | h.UpdateAccepted(path) | h.UpdateAnswered(path, _, _, True)
            ):
                yield _step("message", path, named=False)
            case h.CallbackEnded(path, ok, value):
                yield _step("callback", path, ok or value[0])
            case h.ChildEnded(path, ok, value):
                yield _step("child", path, ok or value[0])
            case h.BranchesClosed(path, order):
                is_race = path.rsplit("/")[-1].startswith(("race", "either", "tally", "enough"))
                yield _step("group", path, tuple(order[:1] if is_race else sorted(order)))
            case h.StepSkipped(path):
                yield _step("skip", path, named="send#" not in path)
            case h.AttemptFailed(path, attempt, error) if event.held:
                kind = "compensation" if "undo/" in path else "activity"
                outcome = error[0], attempt, "held", error[2].get("outcome")
                yield _step(kind, path, outcome, named="send#" not in path)
            case h.StepResolved(path, verdict):
                yield _step("verdict", path, verdict, named="send#" not in path)
            case h.CancelRequested(unadmitted=True):
                yield Step("cancel", name="before its admission")
            case h.CancelRequested():
                yield Step("cancel")
            case h.RunEnded("terminated"):
                yield Step("terminate")
            case h.RunEnded("completed", value):
                yield Step("end", outcome=_kept(record, value))
            case h.RunEnded(status, value):
                yield Step(
                    "end", name=status, outcome=value[0].replace("RunCancelled", "Cancelled")
                )
            case h.ContinuedAsNew(value):
                yield Step("continue", outcome=_kept(record, arguments(value)[1]))


def _records_before_cancel(history):
    """Return how many values and checkpoints, which are no `Step`, a run has recorded before its cancellation."""
    if not history.of(h.CancelRequested):
        return None
    before = takewhile(lambda event: not isinstance(event, h.CancelRequested), history.events)
    return sum(isinstance(event, h.ValueRecorded | h.CellSet) for event in before)


def _without_attempts(step):
    """Return a successful step without its number of attempts. An outage may add some, which the code does not see.

    A step that fails after such an attempt has an unknown outcome, and so another future.
    """
    succeeded = step.kind in ("activity", "compensation") and step.outcome[0] is True
    return step._replace(outcome=(True,)) if succeeded else step


def _reordered(one, other):
    """Return how many of the first steps differ only in an order that has no effect."""
    for count, pair in enumerate(zip(one, other, strict=False), 1):
        for step in pair:
            orderless = step.branches and all(g.startswith(_ORDERLESS) for g, _ in step.branches)
            succeeded = step.kind == "timer" or (
                step.kind == "activity" and step.outcome[0] is True
            )
            if not (orderless and succeeded):
                return 0
        if Counter(one[:count]) == Counter(other[:count]):
            return count
    return 0


def _moved_at(history):
    """Return the checks of a loop's generation if `migrate --as-new` has ended it, and otherwise None."""
    checks = [each for each in history.of(h.ValueRecorded) if each.path.startswith("loop")]
    return checks if history.continued and (checks or history.events[-1].migrated) else None


class Comparison:
    """Compares two records of one story. ``exact_time`` is false if one has run on a real clock."""

    def __init__(self, one, other, *, exact_time=True):
        self._records, self._exact_time = (one, other), exact_time
        self._options = [(tree[1], tree[2]) for tree in trees(one.story)]
        self.differences = []
        self.ends = Counter()
        """How the comparison of each run has ended: ``same``, or the free choice that was made differently."""
        for number in range(len(one.story["runs"])):
            self._runs(f"r{number}", f"r{number}")

    def _runs(self, *runs):
        self.ends[self._compare(runs) or "same"] += 1

    def _compare(self, runs):
        pairs = [*zip(self._records, runs, strict=True)]
        histories = [record.histories.get(run, []) for record, run in pairs]
        if not all(each and all(history.events for history in each) for each in histories):
            return "expired, or a child that has not started"
        revivals = [
            [(each.do, each.action) for each in record.inherited(run, "retry", "start_again")]
            for record, run in pairs
        ]
        for generation, both in enumerate(zip(*histories, strict=False)):
            is_revived = generation and not histories[0][generation - 1].continued
            if is_revived and revivals[0] != revivals[1]:
                return "another retry"
            if self._depends_on_version(pairs, both):
                return "another version"
            if self._meets_a_deploy(both):
                return "a child whose version is deployed earlier or later"
            if _moved_at(both[0]) != _moved_at(both[1]):
                return "a move that reaches a loop earlier or later"
            choice = self._first_difference(runs, both)
            if not any(revivals):  # A retry may reach a child earlier or later.
                self._children(both)
            if choice:
                return choice
        return None

    def _depends_on_version(self, pairs, both):
        """Return whether a step fails in only one version, and that may be the version of only one place."""
        moved = any(record.accepted(None, "migrate", "amend") for record, _ in pairs)
        differ = both[0].events[0].version != both[1].events[0].version
        if any(options.get("newest") for _, options in self._options):
            # Such a generation gets its version after its first event, so a deploy may precede that or not.
            versions = {record.views[run].version for record, run in pairs if run in record.views}
            differ |= len(versions) > 1
        return (moved or differ) and any("version" in options for _, options in self._options)

    def _meets_a_deploy(self, both):
        """Return whether a start was refused in only one place, in a story that changes what may be started."""
        refused = [
            any(each.status == "failed" and each.value[0] == "StartRefused" for each in ends)
            for ends in (history.of(h.RunEnded) for history in both)
        ]
        changes = any(
            each.accepted(None, "deploy", "canary", "set_version") for each in self._records
        )
        return refused[0] != refused[1] and changes

    def _children(self, both):
        one, other = (
            {_step("child", each.path): each.id for each in history.of(h.ChildRequested)}
            for history in both
        )
        for step in [step for step in one if step in other]:
            self._runs(one[step], other[step])

    def _first_difference(self, runs, both):
        one, other = ([*_steps(*pair)] for pair in zip(self._records, both, strict=True))
        if any(record.outages for record in self._records):
            one, other = ([*map(_without_attempts, steps)] for steps in (one, other))
        at = 0
        while at < min(len(one), len(other)):
            if one[at] == other[at]:
                at += 1
            elif count := _reordered(one[at:], other[at:]):
                at += count
            elif choice := self._free_choice(runs, both, one[:at], one[at], other[at]):
                return choice
            else:
                self.differences.append(f"{runs[0]} after {at} steps: {one[at]}, or {other[at]}")
                return "different"
        return None if len(one) == len(other) else "a run that has not ended"

    def _free_choice(self, runs, both, before, one, other):
        """Return why timing may decide between two next steps, or None if it may not."""
        kinds = {one.kind, other.kind}
        if kinds & {*_FROM_CALLERS}:
            return "a request that arrives earlier or later"
        if kinds == {"end"} and len({*map(_records_before_cancel, both)}) > 1:
            return "a request that arrives earlier or later"
        if one[:3] == other[:3]:
            return self._free_outcome(runs, both, before, one)
        if one.branches != other.branches:
            return "the order of concurrent branches"
        if kinds == {"message", "timer"}:
            return "a message that meets its timeout"
        if "compensation" in kinds and (one.branches or self._compensations_fail()):
            return "a compensation in the background"
        if Step("cancel") in before and any(map(self._may_be_cut, (one, other))):
            return "a step that a cancellation may cut off"
        if self._is_cancelled_in_next_lease(before, one, other):
            return "a deferred cancellation, which Python raises only at the next effect"
        if one.branches and any(step.branches != one.branches for step in before):
            return "a step that the end of its group may cut off"
        return None

    def _is_cancelled_in_next_lease(self, before, *steps):
        """Return whether one language has entered the next ``try`` with a deferred cancellation."""
        if len({type(record.services) for record in self._records}) == 1:
            return False
        names = [step.name for step in before]
        is_deferred = Step("cancel") in before and names[-1].endswith("-close")
        closes = [step.name for step in steps if step.name.endswith("-close")]
        return is_deferred and any(name.replace("-close", "-open") not in names for name in closes)

    def _may_be_cut(self, step):
        is_cleanup = step.kind == "compensation" or step.name.endswith("-close")
        return step.kind not in ("end", "continue") and not is_cleanup

    def _compensations_fail(self):
        """Return whether older compensations may proceed past one that keeps failing."""
        return any("refusals" in options or "undo" in options for _, options in self._options)

    def _free_outcome(self, runs, both, before, step):
        """Return why one and the same step may end in two ways, or None if it may not."""
        pairs = [*zip(self._records, runs, strict=True)]
        if step.kind == "child":
            children = [each.id for history in both for each in history.of(h.ChildRequested)]
            exists = any(child in record.views for child in children for record, _ in pairs)
            may_exist = exists or "retention" in pairs[0][0].story
            return "a child, which is compared by itself" if may_exist else None
        if step.kind == "ask" or (step.kind == "compensation" and not step.name):
            return "an ask that meets its target earlier or later"
        if step.kind == "group":
            return "the order of concurrent branches"
        if step.kind not in ("activity", "compensation"):
            return None
        if any(record.outages for record, _ in pairs):
            return "an attempt that an outage has cut off"
        stops = ("pause", "terminate", "retry", "start_again", "migrate")
        stopped = any(record.inherited(run, *stops) for record, run in pairs)
        if stopped or step.branches or Step("cancel") in before:
            return "an attempt that a request or the end of its group may cut off"
        name = step.name.partition("-")[0]
        options = [each for tree, each in self._options if tree == name]
        options += [each["undo"] for each in options if "undo" in each]
        for each in options:
            has_jitter = "tries" not in each
            if "deadline" in each and (has_jitter or {"queue", "backoff"} & {*each}):
                return "a deadline that includes a queue or a random delay"
            if {"timeout", "heartbeat", "deadline"} & {*each} and not self._exact_time:
                return "a time limit on a real clock"
        return None
