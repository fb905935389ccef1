"""Neither a graceful stop nor the removal of a node is a crash, so they excuse no repetition."""

from __future__ import annotations

from itertools import pairwise

from tests.harness.runs.checks.steps import steps_of
from tests.harness.runs.reading import subject_of


def stops_repeat_nothing(record):
    """By the services' own ledger, a step that is not safe to repeat has no call after its work, unless asked."""
    for step in steps_of(record) if record.only_stops else ():
        first = step.calls[0]
        is_safe = "best_effort" in first.options or "idempotent" in first.options
        if first.service == "close" or is_safe:
            continue
        verdicts = [
            e for e in record.accepted(first.run, "resolve") if subject_of(e.name) == first.path
        ]
        for one, other in pairwise([*step.calls, None]):
            if one.has_worked and other is None:
                record.tally.judges()
            elif one.has_worked and record.tally.judges(
                verdict=any(one.index < each.calls_before <= other.index for each in verdicts),
                run_retried=len(step.histories) > 1,
            ):
                yield "accounting/a stop repeats work", other.key


LAWS = (stops_repeat_nothing,)
