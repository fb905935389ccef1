"""What the console's dialogs and forms offer, from views alone."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftoral.console import actions
from raftoral.interface.explanations import why
from raftoral.interface.views import CauseView, ErrorView, RunView, StandingView

RUN = RunView("r", "order", 1, "running", 1, 1, 1, 3, 1_000)
FAILED = replace(RUN, status="failed", ended_at=2_000, error=ErrorView("Down", "no bank"))
CHILD = replace(FAILED, id="r/0/card", parent="r")
TEXT_OR_NONE = {"anyOf": [{"type": "string"}, {"type": "null"}]}


def _form(run, schema):
    return actions.message_forms(run, {"signals": {"go": schema}})["signal", "go"]


def _record(schema, *required):
    return {"type": "object", "properties": {"x": schema}, "required": required}


def test_a_form_names_its_wait():
    """The next wait of that name has another form, also at the same path of a new generation."""
    first, second = (replace(RUN, standing=[StandingView(f"go#{n}", "signal", "go")]) for n in "01")
    views = first, second, replace(first, generation=1), replace(first, unread=["signal go (a)"])
    assert len({str(_form(each, {}).wait) for each in views}) == 4
    assert _form(RUN, {}).wait == {}


@pytest.mark.parametrize(
    ("schema", "expected"),
    [
        (TEXT_OR_NONE, [("payload", False, "empty")]),
        (_record({"type": "string"}, "x"), [("payload.x", True, "")]),
        (_record(TEXT_OR_NONE, "x"), [("payload.x", False, "empty")]),
        (_record(TEXT_OR_NONE | {"default": None}), [("payload.x", False, "")]),
        (
            _record(TEXT_OR_NONE | {"default": "a"}),
            [("payload.x", False, ""), ("payload.x", False, "checkbox")],
        ),
        (
            {"anyOf": [_record({"type": "string"}, "x"), {"type": "null"}]},
            [("payload.x", False, ""), ("payload", False, "checkbox")],
        ),
    ],
)
def test_a_form_can_send_none_where_the_type_allows_it(schema, expected):
    """By an empty input, or by a checkbox where an empty input means something else."""
    assert [(each.name, each.required, each.null) for each in _form(RUN, schema).fields] == expected


def test_the_retry_of_a_child_points_to_its_parent():
    """In the dialog and in the explanation. A scheduled run has a parent too, but is no child."""
    for run in (CHILD, FAILED, replace(FAILED, id="nightly@1", parent="nightly")):
        for text in (actions.recovery_action(run).effect, why(run, 3_000).then):
            assert ("Check its parent" in text) == (run is CHILD)


def test_a_cause_with_only_children_has_no_retry_button():
    """Their own pages have one."""
    children = CauseView("failed", "order", 1, "pay", "Down", 1, [CHILD.id], 0, "")
    assert actions.of_cause(children, CHILD) is None
    assert actions.of_cause(replace(children, runs=2, examples=[CHILD.id, "s"]), CHILD).size == 2


def test_dialogs_name_the_work_that_an_action_causes():
    """The children of an ended run compensate. A retry repeats no compensated step, since it is then refused."""
    failures = CauseView("failed", "order", 1, "pay", "Down", 2, ["r", "s"], 0, "")
    assert "compensated" not in actions.recovery_action(FAILED).effect.lower()
    assert "compensated or cleaned up is refused" in actions.of_cause(failures, FAILED).effect
    effects = {each.label: each.effect for each in actions.of_run(RUN)}
    for label in ("Terminate", "Cancel the run"):
        assert "children are cancelled and run their compensations" in effects[label]
