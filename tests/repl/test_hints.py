"""The debugger's advice works when it is typed."""

import re
import shutil
import sys
from pathlib import Path

import pytest

from raftoral.errors import UsageError
from tests.repl.hints import hinted
from tests.repl.workbench import PATTERNS, edit, opened, typed

PYTHON = """
from dataclasses import dataclass
from datetime import date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any, Literal, TypedDict
from uuid import UUID

from raftoral import Compute, Flow, Money, ReceiveSignal, activity, durable

class Plan(Enum):
    BASIC = "basic"
    PRO = "pro"

@dataclass
class Node:
    plan: Plan
    children: "list[Node]"

class Address(TypedDict):
    city: str

@dataclass
class Even:
    n: int

    def __post_init__(self):
        if self.n % 2:
            raise ValueError("odd")

@activity("work")
def work() -> KIND:
    raise OSError

@durable
def calls() -> Flow[str]:
    yield from Compute("step", work)
    return "done"

@durable
def waits() -> Flow[str]:
    yield from ReceiveSignal("change_plan", KIND)
    return "done"
"""
RWF = """
enum Plan { Basic, Pro }
enum Decision { Paid(amount: money<USD>) }
record Item { sku: string  plans: list<Plan>  note: string? }
activity work() -> KIND timeout 1s
workflow calls version 1 () -> string {
  compute step = work()
  return "done"
}
workflow waits version 1 () -> string {
  signal change_plan(to: KIND)
  await change_plan
  return "done"
}
"""
PYTHON_TYPES = (
    "None", "bool", "int", "float", "str", "bytes", "Decimal", "Money", "UUID", "date", "datetime", "timedelta", "Any",
    "Plan", "Node", "Address", "list[Plan]", "set[int]", "tuple[int, str]", "dict[str, int]", "str | None",
    "Literal['a', 'b']",
)  # fmt: skip
RWF_TYPES = (
    "bool", "int", "decimal", "string", "bytes", "duration", "timestamp", "json", "money", "money<USD>", "Plan",
    "Decision", "Item", "list<Item>", "map<string, int>", "int?",
)  # fmt: skip


@pytest.fixture(autouse=True)
def _forget_drafts(_folder):
    yield
    for name, module in [*sys.modules.items()]:
        if str(getattr(module, "__file__", "")).startswith(str(Path.cwd())):
            del sys.modules[name]


def draft(file, kind):
    """Write the workflows with this result and payload type, and open them."""
    Path(file).write_text((PYTHON if file.endswith(".py") else RWF).replace("KIND", kind))
    return opened(file)


@pytest.mark.long
@pytest.mark.parametrize(
    ("file", "kind"),
    [*(("zoo.py", each) for each in PYTHON_TYPES), *(("zoo.rwf", each) for each in RWF_TYPES)],
)
def test_each_hint_works_for_each_type(file, kind):
    """A sample result or payload completes the run, a sample error holds the step, and `real` prompts."""
    session = draft(file, kind)
    for start in ("new calls()", "new waits()"):
        commands = hinted(typed(session, start))
        assert commands
        for command in commands:
            done = '"done"' if file.endswith(".rwf") else "'done'"
            expected = "type `yes`" if command == "real" else f"RunEnded completed {done}"
            expected = "is held" if "answer fails" in command else expected
            output = typed(session, start, command)
            assert expected in output, command
            if expected == "is held":
                returns, fails = re.findall(r"`(resolve step [^`]+)`", output)
                assert f"RunEnded completed {done}" in typed(session, returns), returns
                assert "RunEnded failed" in typed(session, start, command, fails)


@pytest.mark.long
def test_hints_show_values_instead_of_types():
    """An enum is written as a member, and the result of `-> None` as None."""
    session = draft("zoo.py", "Plan")
    assert hinted(typed(session, "new waits()")) == ["signal change_plan(Plan.BASIC)"]
    edit("zoo.py", "def work() -> Plan", "def work() -> None")
    assert hinted(typed(session, "reload", "new calls()")) == [
        "answer result = None", 'answer fails "reason"', "mock work returns None", "real",
    ]  # fmt: skip


def test_a_type_without_a_valid_sample_is_shown_as_a_placeholder():
    """The application's validator rejects the sample, so the hint does not offer it."""
    session = draft("zoo.py", "Even")
    assert hinted(typed(session, "new calls()"))[0] == "answer result = <Even(n: int)>"
    assert hinted(typed(session, "new waits()")) == ["signal change_plan(n=<int>)"]


@pytest.mark.long
@pytest.mark.in_ci(8)
@pytest.mark.parametrize("file", sorted(PATTERNS.glob("*.rwf")), ids=lambda path: path.stem)
def test_the_hints_of_the_patterns_work(file):
    """This covers parallel steps, children, callbacks, updates and timers."""
    session = opened(shutil.copy(file, "."))
    for command in hinted(typed(session, "new")):
        typed(session, "open " + file.name, "new", command)


@pytest.mark.long
def test_a_change_beyond_a_divergence_says_how_to_continue():
    """`reload` is advised only if the diverging code is that of the open file."""
    session = opened("checkout.rwf", "export run.rhx", "open run.rhx on other.rwf")
    advice = "^the new code differs from the history at event 2; type `reload` to continue on it in a fork$"
    for change in ("drop 6", "answer result = 1"):
        with pytest.raises(UsageError, match=advice):
            typed(session, change)
    typed(session, "reload")
    assert (session.run.root.name, session.trace.problem) == ("fork1", [])
    assert "RunEnded" in typed(session, "goto end")

    session = opened("checkout.rwf", "replay other.rwf")
    with pytest.raises(UsageError, match=r"only earlier events can be changed \(`goto 2` goes to"):
        typed(session, "drop 6")
    assert "fork2" in typed(session, "goto 2", "cancel")


def test_a_checkpoint_is_called_a_checkpoint():
    """Neither the help nor an error calls it a cell or an attribute."""
    session = opened("checkout.rwf")
    assert "[CHECKPOINT=VALUE]" in typed(session, "help runs")
    for group in ("load", "draft", "move", "stop", "look", "change", "keep"):
        assert not re.search(r"\bcell|attribute", typed(session, f"help {group}"), re.IGNORECASE)
    with pytest.raises(UsageError, match="event 1 sets the checkpoint `status`; only results"):
        typed(session, "edit 1 result = 2")
