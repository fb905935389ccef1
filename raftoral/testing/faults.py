"""Fault injection: fails each attempt of a test block once with each error that its activity can raise.

The test's own expectations no longer apply to such a run. The only requirement is that it ends, either
successfully or with a declared error. It may also be *held*, that is, wait for an operator.

A *trial* is a test block of a `.rwf` file (Raftoral's own workflow language), and a `Verdict` is the result of
running it. A *unit* is one compiled workflow; its types are `Node` lists such as ``["list", item]``.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import timedelta
from decimal import Decimal
from typing import TYPE_CHECKING, Any, Final

from raftoral.errors import WorkflowFailed
from raftoral.lang.definitions import ERRORS, RUN_ERRORS
from raftoral.lang.evaluate.program import load
from raftoral.lang.ir import decode_value
from raftoral.replay.errors.failures import as_error
from raftoral.replay.history import RunEnded
from raftoral.testing.blocks import Fault, run_trial
from raftoral.testing.world import START_TIME
from raftoral.values import Money, instant_of

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftoral.lang.check.test_blocks import CheckedTest
    from raftoral.lang.compile import Compiled
    from raftoral.lang.ir import Node, Unit
    from raftoral.testing.blocks import Verdict
    from raftoral.testing.coverage import Coverage

UNAVAILABLE: Final = WorkflowFailed("Unavailable", "it fails once, to see what comes of it")

_SIMPLEST: Final[dict[str, Any]] = {
    "bool": False, "bytes": b"", "decimal": Decimal(0), "duration": timedelta(0), "int": 0,
    "json": None, "optional": None, "string": "", "timestamp": instant_of(START_TIME),
}  # fmt: skip


def fault_trial(
    trial: CheckedTest, compiled: Compiled, whole: Verdict, coverage: Coverage | None = None
) -> Iterator[str]:
    """Rerun a test block for each attempt of ``whole`` and each error that the attempt can fail with.

    The errors are those that the activity declares, plus Unavailable. Yields one string per run: a description of
    the problem, or empty if the run completes or fails with a declared or built-in error.

    The mock of the failed attempt is used for the next attempt. A callback that the test completes too early is
    completed as soon as it opens. ``coverage`` records the statements and branches that are reached.
    """
    if not whole.attempts:
        return
    units = [load(unit.ir).unit for unit in compiled.units]
    failures = _failures_by_activity(units)
    declared = next(
        unit.raises
        for unit in units
        if (unit.name, unit.version) == (trial.workflow, trial.version)
    )
    # The errors that a workflow need not declare. `RUN_ERRORS` are further built-in names, which count only if
    # the file defines no error of that name.
    built_in = ERRORS | (RUN_ERRORS - {name for unit in units for name, _ in unit.errors})
    # `whole` is the result of the test without faults, and its `attempts` name the activity of each attempt.
    for number, name in enumerate(whole.attempts):
        for failure in failures.get(name, ()):
            verdict = run_trial(trial, compiled, fault=Fault(number, failure), coverage=coverage)
            problem = _undeclared_failure(verdict, {*declared, *built_in})
            where = f"when attempt {number + 1} ({name}) fails with {failure.name}"
            yield f"{where}\n  {problem}" if problem else ""


def _undeclared_failure(verdict: Verdict, declared: set[str]) -> str:
    """Describe the problem if a run did not end, or failed with an error not in ``declared``; else empty."""
    last = verdict.events[-1] if verdict.events else None
    if not isinstance(last, RunEnded):
        # `wrong` says why the run has not ended. It is empty if the run is held, which is accepted.
        return "\n  ".join(message for _, message in verdict.wrong)
    if last.status == "completed":
        return ""
    failure = as_error(last.value)
    name = getattr(failure, "name", "Cancelled")
    if name in declared:
        return ""
    return f"the run ends with {name}; catch it, or declare `raises {name}` on the workflow"


def _failures_by_activity(units: list[Unit]) -> dict[str, list[WorkflowFailed]]:
    """Return the failures to inject, by activity name."""
    failures: dict[str, list[WorkflowFailed]] = {}
    for unit in units:
        # The fields of each error, by its name. An injected error needs a value for each.
        shapes = dict(unit.errors)
        simplest = SimplestValues(unit)
        # A row is [name, parameters, result, declared errors, is idempotent].
        for name, _, _, raises, _ in unit.activities:
            failures[name] = [
                WorkflowFailed(error, UNAVAILABLE.message, simplest.fields(shapes.get(error, [])))
                for error in raises
            ]
            failures[name] += [] if "Unavailable" in raises else [UNAVAILABLE]
    return failures


@dataclass(frozen=True, slots=True)
class SimplestValues:
    """Builds the simplest value of each type in a program: zero, empty, none, or the first enum case."""

    unit: Unit

    def fields(self, fields: Node) -> dict[str, Any]:
        """Return a value for each field, using its default if it has one."""
        # A field is [name, type, default], where the default is [] or [value].
        return {
            name: decode_value(default[0]) if default else self.value(kind)
            for name, kind, default in fields
        }

    def value(self, kind: Node) -> Any:
        """Return the simplest value of a type."""
        match kind:
            case ["list", _]:
                return []
            case ["map", _]:
                return {}
            case ["money", currency]:
                return Money(Decimal(0), currency or "EUR")
            case ["record", name]:
                return self.fields(dict(self.unit.records)[name])
            case ["enum", name]:
                # The first case. One with fields is stored as [name, fields], and one without as its name.
                case_, fields = dict(self.unit.enums)[name][0]
                return [case_, self.fields(fields)] if fields else case_
            case _:
                return _SIMPLEST[kind[0]]
