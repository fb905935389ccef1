"""Sums up what a version would have decided in many finished runs, for `versions preview`, `deploy` and the REPL.

Before a new fee goes live, its author wants to know what it would have charged in the last 200 orders. A preview
replays each of those runs on the new code, with the recorded results of its steps, and calls no activity. It then
reports, for example, that one argument at one line differs in 31 runs, and by how much in all. A run *would park* if
the new code has a bug on its path, which on a node blocks the run until the code is fixed.

`Comparer` replays one run, through `raftoral.replay.checking.what_if`. `Preview` groups the differences by source line
and field, and prints the report. A `Group` keeps only the id and one short text of each run, so a history is in memory
only while it is compared.
"""

from __future__ import annotations

from collections import Counter
from contextlib import closing
from dataclasses import dataclass, field
from decimal import Decimal
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftoral.advice.wording import plural
from raftoral.convert.annotations import signature_of
from raftoral.errors import InvalidInput
from raftoral.ids import RunId
from raftoral.lang import compile as language
from raftoral.owner import updates
from raftoral.registry.definition import Definition
from raftoral.replay.checking.what_if import Absent, Difference, Outcome, Past, WhatIf, what_if
from raftoral.replay.display.text import short, visible
from raftoral.replay.history import decode
from raftoral.runtime.execution.replays.watchdog import StepTooLong, Watchdog
from raftoral.testing.histories import TOO_LONG, begin_of, check_input, limit_steps, select_code
from raftoral.values import Money, instant_of

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from raftoral.interface.views import HistoryView
    from raftoral.replay.effects import Invocation, Workflow
    from raftoral.replay.history import UpdateAnswered
    from raftoral.replay.scheduler import Begin
    from raftoral.replay.waits import UpdateWait

RUNS: Final = 200
"""How many runs are compared by default."""
EXAMPLES_MAX: Final = 3
"""How many runs of a group the text names."""
GROUPS_MAX: Final = 200
"""The most groups in a report. A changed map gives a group for each of its keys, so there could be any number."""
STEP_TIMEOUT_S: Final = 5.0
"""How long the new code may run between two steps, before it counts as an infinite loop."""

_OTHERS: Final = "", "other differences"
"""The (line, field) of the group that takes all differences beyond `GROUPS_MAX`."""
_VERBS: Final = {
    Outcome.SAME: ("is the same", "are the same"),
    Outcome.DIFFERS: ("differs", "differ"),
    Outcome.PARKS: ("would park", "would park"),
    Outcome.UNKNOWN: ("cannot be judged", "cannot be judged"),
}


class FinishedRun(NamedTuple):
    """A run with its ``histories``, oldest first. It has several *generations* of them if it has continued as new.

    ``gap`` says why some or all are missing.
    """

    id: str
    histories: Sequence[HistoryView]
    gap: str = ""


@dataclass(slots=True)
class Group:
    """The runs with one kind of difference, or with one reason. ``sums`` has the changes of numbers, by currency."""

    examples: list[tuple[str, str]] = field(default_factory=list)
    """Each run's id, and its first change as text, such as ``("order-1", "30 -> 33")``."""
    sums: dict[str, Decimal] = field(default_factory=dict)

    def add(self, run_id: str, differences: Sequence[Difference] = ()) -> None:
        """Count one run."""
        self.examples.append((run_id, describe_change(differences[0]) if differences else ""))
        for each in differences:
            old, new = _amount(each.old), _amount(each.new)
            # Both values are numbers. A change from 30 EUR to 33 EUR adds 3 to the sum for EUR, and a plain number has
            # the currency "". A change of currency has no amount.
            if old and new:
                (old_amount, old_currency), (new_amount, currency) = old, new
                if old_currency == currency:
                    self.sums[currency] = self.sums.get(currency, 0) + new_amount - old_amount

    @property
    def runs(self) -> int:
        """How many runs it has."""
        return len(self.examples)

    @property
    def total(self) -> str:
        """The sums as text; empty if the values are no numbers."""
        return ", ".join(f"{amount:+f}{currency}" for currency, amount in self.sums.items())

    def lines(self, *, is_partial: bool = False) -> Iterator[str]:
        """Yield the first examples and the total. It ``is_partial`` if some runs were not followed to their end."""
        shown = self.examples[:EXAMPLES_MAX]
        yield from (f"      {run_id}  {change}".rstrip() for run_id, change in shown)
        if self.runs > EXAMPLES_MAX:
            yield f"      and {self.runs - EXAMPLES_MAX:,} more, which `versions preview --json` lists"
        if self.sums and self.runs > 1:
            caveat = ", without what cannot be judged or would park" if is_partial else ""
            yield f"      in all {self.total}{caveat}"


class Preview:
    """What the version ``version`` of the workflow ``name`` would have decided in the runs that were added."""

    def __init__(self, name: str, version: int) -> None:
        self.name, self.version = name, version
        self.outcomes: Counter[Outcome] = Counter()
        self.groups: dict[tuple[str, str], Group] = {}
        """The differences, by line and field, in the order in which they were met."""
        self.reasons: dict[tuple[Outcome, str], Group] = {}
        """The runs that would park or cannot be judged, by that outcome and its reason."""
        self.oldest = 0
        """When the oldest run has started."""
        self.example = ""
        """The first run that is not the same."""

    @property
    def runs(self) -> int:
        """How many runs were added."""
        return self.outcomes.total()

    @property
    def is_same(self) -> bool:
        """Whether every run is known to be the same."""
        return self.outcomes[Outcome.SAME] == self.runs

    def add(self, run: FinishedRun, result: WhatIf) -> None:
        """Count one run."""
        self.outcomes[result.outcome] += 1
        # `times` has the time of each event, so the first one of the first history is the run's start.
        if run.histories and (started := run.histories[0].times[0]):
            self.oldest = min(self.oldest or started, started)
        if result.differences or result.outcome is Outcome.PARKS:
            self.example = self.example or run.id
        # A loop may give a run many differences at one line. Collect them first, so that a group counts the run once.
        by_group: dict[tuple[str, str], list[Difference]] = {}
        for each in result.differences:
            key = each.line, each.what
            is_kept = key in self.groups or len(self.groups) < GROUPS_MAX
            # Unrelated values must not be added up, so the catch-all group gets a difference without values.
            counted = each if is_kept else Difference(*_OTHERS, position=0)
            key = key if is_kept else _OTHERS
            self.groups.setdefault(key, Group())
            by_group.setdefault(key, []).append(counted)
        for key, differences in by_group.items():
            self.groups[key].add(run.id, differences)
        if result.reason:
            why = result.outcome, result.reason
            if why not in self.reasons and len(self.reasons) >= GROUPS_MAX:
                why = result.outcome, "other reasons"
            self.reasons.setdefault(why, Group()).add(run.id)

    def named_runs(self) -> Iterator[str]:
        """Yield the ids of the examples."""
        for group in (*self.groups.values(), *self.reasons.values()):
            yield from (run_id for run_id, _ in group.examples)

    def crashes(self) -> Iterator[tuple[str, str]]:
        """Yield a run and its reason for each reason why runs would park."""
        for (outcome, reason), group in self.reasons.items():
            if outcome is Outcome.PARKS:
                run_id, _ = group.examples[0]
                yield run_id, reason

    def counts(self) -> str:
        """Return how many runs have each outcome, such as ``5 are the same, 3 differ``."""
        counts = ((self.outcomes[each], verbs) for each, verbs in _VERBS.items())
        return ", ".join(
            f"{count:,} {one if count == 1 else many}" for count, (one, many) in counts if count
        )

    def first_finding(self) -> str:
        """Return the first line that follows the counts; empty if all runs are the same."""
        return visible(next(self._findings(), "").strip())

    def lines(self) -> Iterator[str]:
        """Yield the report for a terminal."""
        title = f"{self.name} version {self.version}"
        if not self.runs:
            yield f"{title}: no finished run matches"
            return
        since = f" since {instant_of(self.oldest):%Y-%m-%d}" if self.oldest else ""
        yield f"{title} on {plural(self.runs, 'finished run')}{since}: {self.counts()}"
        yield from map(visible, self._findings())
        if self.groups:
            yield "  after a run's first difference, its steps still got their recorded results"

    def _findings(self) -> Iterator[str]:
        """Yield the body of the report: the runs that would park, the differences, and the runs without a verdict."""
        for (outcome, reason), group in self.reasons.items():
            if outcome is Outcome.PARKS:
                yield f"  WOULD PARK, {group.runs:,} of {self.runs:,}: {reason}"
                yield from group.lines()
        for (line, what), group in self.groups.items():
            yield f"  {f'{line} {what}'.strip()}: {group.runs:,} of {self.runs:,}"
            yield from group.lines(is_partial=bool(self.reasons))
        for (outcome, reason), group in self.reasons.items():
            if outcome is Outcome.UNKNOWN:
                yield f"  cannot be judged, {group.runs:,} of {self.runs:,}: {reason}"
                yield from group.lines()

    def as_json(self) -> dict[str, object]:
        """Return the report as plain data."""
        return {
            "workflow": self.name,
            "version": self.version,
            "runs": self.runs,
            "oldest": self.oldest,
            **{each.value: self.outcomes[each] for each in Outcome},
            "differences": [
                {"line": line, "what": what, "total": group.total, **_group_json(group)}
                for (line, what), group in self.groups.items()
            ],
            "reasons": [
                {"outcome": outcome.value, "reason": reason, **_group_json(group)}
                for (outcome, reason), group in self.reasons.items()
            ],
        }


def preview(code: Workflow[..., Any] | Definition, runs: Iterable[FinishedRun]) -> Preview:
    """Compare each run with what ``code`` would have done. No activity is called."""
    found = Preview(code.name, code.version)
    with closing(Comparer(code)) as comparer:
        for run in runs:
            found.add(run, comparer.compare(run))
    return found


class Comparer:
    """Compares runs with one version. It has a thread that interrupts infinite loops, so close it."""

    def __init__(self, code: Workflow[..., Any] | Definition) -> None:
        # A `Begin` is the function that starts a workflow's code for a replay.
        self._code, self._begin = code, begin_of(code)
        self._begin_by_ir: dict[bytes, Begin] = {}
        """For each compiled `.rwf` program met so far, the function that starts a run of it."""
        self._watchdog = Watchdog(STEP_TIMEOUT_S)
        self._watchdog.start()

    def close(self) -> None:
        """End the thread."""
        self._watchdog.stop()

    def compare(self, run: FinishedRun) -> WhatIf:
        """Return the result for all generations of a run."""
        differences: list[Difference] = []
        for history in run.histories:
            result = self._compare_history(history)
            differences += result.differences
            # The run would park here, or cannot be judged, so its later generations are not compared.
            if result.reason:
                return result._replace(differences=differences)
        if differences:
            return WhatIf(Outcome.DIFFERS, differences)
        return WhatIf(Outcome.UNKNOWN if run.gap else Outcome.SAME, [], run.gap)

    def _compare_history(self, view: HistoryView) -> WhatIf:
        """Replay one history on the new code. A replay that hangs or fails becomes a result, and raises nothing."""
        try:
            check_input(self._code, decode(view.events[0]))
        except InvalidInput as error:
            refused = Difference(line="", what="the input is refused", position=0, new=error)
            return WhatIf(Outcome.DIFFERS, [refused])
        # `what_if` replays this recorded run on the new code, and returns the differences as a `WhatIf`.
        past = Past(RunId(view.run_id), view.events, view.times, self._recorded_code(view))
        try:
            with limit_steps(self._watchdog):
                return what_if(past, self._begin, self._parameters, _respond)
        except StepTooLong:
            return WhatIf(Outcome.PARKS, [], TOO_LONG)
        except Exception as error:
            return WhatIf(Outcome.UNKNOWN, [], f"the replay fails: {type(error).__name__}: {error}")

    def _parameters(self, call: Invocation) -> list[str]:
        """Return the names of an activity's positional parameters, by which the report names a changed argument."""
        if isinstance(self._code, Definition):
            # A `Definition` has the compiled code (`ir`) of a workflow in Raftoral's own language `.rwf`. There, an
            # activity is [name, parameters, ...], and a parameter is [name, type, default].
            rows = language.load(self._code.ir).unit.activities
            declared = [params for name, params, *_ in rows if name == call.activity]
            return [name for params in declared for name, *_ in params]
        # The names are unknown without the function. A method that is named without its object (`unbound`) has a `self`
        # for which the call has no argument, so its names would be off by one.
        if call.function is None or call.unbound:
            return []
        parameters = signature_of(call.function).parameters.values()
        return [
            each.name
            for each in parameters
            if each.kind in (each.POSITIONAL_ONLY, each.POSITIONAL_OR_KEYWORD)
        ]

    def _recorded_code(self, view: HistoryView) -> Begin | None:
        """Return the code that a run had, if its history contains that. Only those of the language `.rwf` do."""
        if view.kind == "python" or not view.ir:
            return None
        if view.ir not in self._begin_by_ir:
            self._begin_by_ir[view.ir] = begin_of(select_code(view, None))
        return self._begin_by_ir[view.ir]


def _respond(wait: UpdateWait, old: UpdateAnswered) -> UpdateAnswered:
    """Return the response that the new code's handler gives to a recorded update."""
    # Both options are for a live node: whether it leaves a refused update out of the history, and a hook that restarts
    # the handler's time limit.
    new = updates.respond(wait, old.update_id, old.value, omits_refusal=False, pace=lambda: None)
    return new.event


def _group_json(group: Group) -> dict[str, object]:
    examples = [{"run": run_id, "change": change} for run_id, change in group.examples]
    return {"runs": group.runs, "examples": examples}


def describe_change(difference: Difference) -> str:
    """Return the old and the new value of a difference; empty if it has none."""
    old, new = difference.old, difference.new
    if old is Absent:
        return "" if new is Absent else str(new)
    return f"{short(old)} -> {short(new)}"


def _amount(value: object) -> tuple[Decimal, str] | None:
    """Return a number with its currency, if any; None for any other value, such as a member of an enum."""
    if type(value) is Money:
        return value.amount, value.currency
    return (Decimal(str(value)), "") if type(value) in (int, float, Decimal) else None
