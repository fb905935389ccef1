"""Advice that is followed as printed gives what the user meant."""

import re
from dataclasses import replace
from datetime import date

import pytest

from raftoral import Registry, UsageError, WorkflowFailed, activity
from raftoral.cli import main
from raftoral.cli.runs.inspecting import _suggested_commands
from raftoral.convert import EXACT_VALUES
from raftoral.interface.explanations import why
from raftoral.interface.views import RunView
from raftoral.lang.compile import compile_source
from raftoral.lang.fixing import apply_fixes
from raftoral.lang.source import Source
from raftoral.registry.calls import refusal
from raftoral.replay.calls.packing import result_bytes
from raftoral.runtime.schedules.calendars import Calendar
from raftoral.testing import run_trial


@activity("greet", task=True)
async def greet(name: str = None) -> None:  # noqa: RUF013
    """Have a default that its type forbids."""


@pytest.mark.sampled
@pytest.mark.parametrize(
    "code",
    ["a * (b / 100)", "b / 100 * a", "a * b / 100", "(a + a) * b / (2 * 100)", "b / 2 + 35 / 2"],
)
def test_a_division_is_rounded_last(code):
    """Each expression is exactly 20."""
    text = f"workflow w version 1 (a: int, b: int) -> int {{\n  return {code}\n}}\n"
    text += 'test "t" for w {\n  given (a: 400, b: 5)\n  expect result == 20\n}\n'
    [fix] = [
        fix
        for each in compile_source(Source("w.rwf", text)).diagnostics
        if each.severity == "error"
        for fix in each.fixes
    ]
    fixed = compile_source(Source("w.rwf", apply_fixes(text, [fix])[0]))
    assert run_trial(fixed.tests[0], fixed).passed


def test_a_test_notes_its_lines_without_effect(tmp_path, capsys):
    """It still passes."""
    (tmp_path / "w.rwf").write_text("""error No { code: int }
activity pay() raises No timeout 1s
workflow w version 1 () {
  signal go()
  await go timeout 1h else { return none }
  compute pay()
}
test "late" for w {
  mock pay fails No(code: 1)
  at 2h signal go()
}
test "in time" for w {
  at 2m signal go()
}
""")
    assert main(["test", str(tmp_path)]) == 0
    notes = re.findall(r"note: .*", capsys.readouterr().err)
    assert ["mock of pay" in notes[0], "`signal go`" in notes[1], len(notes)] == [True, True, 2]


def test_a_zone_in_a_cron_expression():
    """Nine in Tokyo is midnight in UTC."""
    with pytest.raises(UsageError) as error:
        Calendar("CRON_TZ=Asia/Tokyo 0 9 * * *")
    assert Calendar(*re.findall(r"[ =]'(.*?)'", str(error.value))).after(1) == 86_400_000


@pytest.mark.parametrize(
    ("slip", "advice"),
    [
        (lambda: Registry(workflows=[greet]), "list it in `activities=`"),
        (lambda: Registry(activities=[greet.task]), "without `.task`"),
        (lambda: Registry(activities=[lambda: greet("a")]), "below `@activity`"),
        (lambda: result_bytes("a", None, (each for each in "ab")), "return a list"),
        (
            lambda: EXACT_VALUES.encode(
                type("FakeDate", (date,), {"__module__": "freezegun.api"})(2026, 1, 1)
            ),
            "time-machine",
        ),
    ],
)
def test_an_error_names_its_remedy(slip, advice):
    """The general advice would not help here."""
    with pytest.raises((UsageError, WorkflowFailed), match=advice):
        slip()


def test_a_run_that_needs_a_resume_is_not_said_to_continue_by_itself():
    """One that lacks an activity is."""
    reason = refusal(
        "book", "b", "may repeat SQL: change the table, and then `raftoral resume` this run"
    )
    view = RunView("r", "w", 1, "parked", 1, 0, 1, 1, 0, reason=reason)
    assert "automatically" not in str(why(view, 0))
    assert "`raftoral resume r`" in _suggested_commands(view)[0]
    assert "automatically" in str(why(replace(view, reason=refusal("book", "b", "is missing")), 0))
