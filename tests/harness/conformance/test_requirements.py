"""The requirements that others wrote for durable execution, where they lie beside the checkout."""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import pytest

from raftoral.lang.diagnostics import Diagnostics
from raftoral.lang.format import format_source
from raftoral.lang.source import Source
from tests.harness.conformance.cases import CASES, NOT_EXPRESSIBLE
from tests.harness.conformance.mapping import difference
from tests.harness.conformance.programs import FILES, UNWRITTEN, programs
from tests.harness.conformance.requirements import folder, read
from tests.harness.conformance.runner import lists_all, run, told, verdict

ROOT = os.environ.get("RAFTORAL_CORPORA", "")
PATHS = folder(Path(ROOT)) if ROOT else []
ENDS: Final = ("ExecutionSucceeded", "ExecutionFailed")


@pytest.mark.sampled
@pytest.mark.skipif(not PATHS, reason="set RAFTORAL_CORPORA to a folder with such requirements")
@pytest.mark.parametrize("language", ["python", "rwf"])
@pytest.mark.parametrize("path", PATHS, ids=lambda path: path.stem)
def test_a_requirement_is_met_also_with_a_crash_at_every_event(path: Path, language: str) -> None:
    """Result and order of events are the required ones; a crash after any event changes nothing."""
    one = read(path)
    cases, reasons = (programs(), UNWRITTEN) if language == "rwf" else (CASES, NOT_EXPRESSIBLE)
    if one.id in reasons:
        pytest.skip(reasons[one.id])
    assert one.id in cases
    assert verdict(one, cases[one.id]) == ""


@pytest.mark.in_ci(8)
@pytest.mark.long
@pytest.mark.skipif(not PATHS, reason="set RAFTORAL_CORPORA to a folder with such requirements")
@pytest.mark.parametrize("path", PATHS, ids=lambda path: path.stem)
def test_a_history_that_lacks_an_event_or_a_detail_meets_nothing(path: Path) -> None:
    """Without any one of its wanted events, or of what they tell, a history is not the required one."""
    one = read(path)
    if one.id not in programs() or not lists_all(one):
        pytest.skip("it has no program, or leaves events open")
    case = programs()[one.id]()
    events = told(case, run(one, case))
    if one.events[-1]["EventType"] not in ENDS:
        events = [event for event in events if event.type not in ENDS]
    assert difference(one.events, events, all_of=True) == ""
    for n, (event, want) in enumerate(zip(events, one.events, strict=True)):
        assert difference(one.events, events[:n] + events[n + 1 :], all_of=True)
        if event.details and wanted(want):
            bare = replace(event, details={})
            assert difference(one.events, [*events[:n], bare, *events[n + 1 :]], all_of=True)


def wanted(event: dict[str, Any]) -> bool:
    """Tell whether a requirement asks for any detail of an event in particular."""
    details = event.get(f"{event['EventType']}Details")
    return isinstance(details, dict) and any(value != "*" for value in details.values())


@pytest.mark.sampled
@pytest.mark.parametrize("language", ["python", "rwf"])
def test_what_is_not_expressible_has_a_reason_and_no_workflow(language: str) -> None:
    """Each requirement either has a workflow or a reason why it has none."""
    cases, reasons = (programs(), UNWRITTEN) if language == "rwf" else (CASES, NOT_EXPRESSIBLE)
    assert all(reasons.values())
    assert not cases.keys() & reasons.keys()
    assert cases.keys() | reasons.keys() == CASES.keys() | NOT_EXPRESSIBLE.keys()


@pytest.mark.sampled
@pytest.mark.parametrize("path", FILES, ids=lambda path: path.stem)
def test_a_program_has_its_layout(path: Path) -> None:
    """`raftoral fmt` would change nothing; that `raftoral check` finds nothing, loading it shows."""
    source = Source.from_bytes(path.name, path.read_bytes())
    assert format_source(source, Diagnostics()) == source.text
