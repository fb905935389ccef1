"""Which changes of an application's files are other code for its workflow, and which are not."""

from __future__ import annotations

import sys
from dataclasses import replace
from typing import TYPE_CHECKING

import pytest

from raftoral.errors import UsageError
from raftoral.registry.app import Registry
from raftoral.registry.apps import load_file
from raftoral.registry.definition import Interface, describe_changes, python_definition
from raftoral.replay.effects import durable

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

    from raftoral.registry.definition import Definition

APP = '''
from raftoral import Checkpoint, Compute, Flow, Registry, activity, durable
from shop_rules import RATE, Receipt, total


@activity("pay")
def pay(amount: int) -> int:
    return amount * RATE


def count(cells):
    return len(cells)


@durable("order", queries={"count": count}, search=("status",))
def order(amounts: list[int]) -> Flow[str]:
    """Take an order."""
    status = yield from Checkpoint("status", "new")
    due = total(amounts, tax=2)
    paid = yield from Compute("paid", pay, due)
    yield from status.set("paid")
    return f"paid {paid}: {Receipt(due).text()}"


registry = Registry(workflows=[order], activities=[pay])
'''
RULES = """
from dataclasses import dataclass

RATE = 3
BASE, MORE = 50, 2
LIMIT = BASE * MORE


def rounded(function):
    def inner(amounts, tax):
        return function(amounts, tax) // 10 * 10

    return inner


def plus(value):
    return value + 1


STEPS = {"plus": plus}


@rounded
def total(amounts, tax):
    return STEPS["plus"](min(sum(amounts) + tax, LIMIT))


@dataclass(frozen=True)
class Receipt:
    due: int
    currency: str = "EUR"

    def text(self):
        return f"{self.due} {self.currency}"

    def page(self):
        return "<p>" + self.text()
"""
FILES = {"app.py": APP, "shop_rules.py": RULES, "shop_prices.py": RULES}


@pytest.fixture
def define(tmp_path: Path) -> Iterator[Callable[..., Definition]]:
    """Return what gives the definition of `order` as a program registers it that has just started."""
    path = [*sys.path]

    def define(*edits: tuple[str, str]) -> Definition:
        assert all(any(old in text for text in FILES.values()) for old, _ in edits)
        for name, text in FILES.items():
            for old, new in edits:
                text = text.replace(old, new)
            (tmp_path / name).write_text(text)
            sys.modules.pop(name.removesuffix(".py"), None)
        return python_definition(load_file(tmp_path / "app.py").registry.workflows["order", 1])

    yield define
    sys.path[:] = path
    # Only the application's modules: a second copy of a lazily imported module of the library has other classes.
    for name in FILES:
        sys.modules.pop(name.removesuffix(".py"), None)


@pytest.mark.sampled
@pytest.mark.parametrize(
    "edits",
    [
        [("(amounts, tax=2)", "(\n        amounts,\n        tax=2,\n    )")],
        [('f"paid {paid}: ', '"paid " f"{paid}: ')],
        [
            ("due = total", "owed = total"),
            ("pay, due", "pay, owed"),
            ("Receipt(due)", "Receipt(owed)"),
        ],
        [("def order(", "def take("), ("[order]", "[take]")],
        [("from shop_rules", "from shop_prices")],
        # Activities, queries, and methods that the workflow does not call.
        [("return amount", "return 2 * amount")],
        [("RATE = 3", "RATE = 4")],
        [("return len(cells)", "return sorted(cells)")],
        [("<p>", "<b>")],
    ],
)
def test_what_changes_no_run_is_the_same_code(
    edits: list[tuple[str, str]], define: Callable[..., Definition]
) -> None:
    """Layout, the names of locals, the file of a helper and the code of activities are free."""
    assert define(*edits).meaning_hash == define().meaning_hash


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("old", "new", "piece"),
    [
        ("paid {paid}", "{paid} paid", "app.order"),
        ("amounts: list[int]", "amounts: list[str]", "app.order"),
        ("min(", "max(", "shop_rules.total"),
        ("BASE * MORE", "BASE + MORE", "shop_rules.LIMIT"),
        ("50, 2", "50, 3", "shop_rules.BASE` and `shop_rules.MORE"),
        ("value + 1", "value + 2", "shop_rules.plus"),
        ("// 10 * 10", "// 5 * 5", "shop_rules.rounded"),
        ('"EUR"', '"USD"', "shop_rules.Receipt.currency"),
        ("{self.due} {", "{self.due}{", "shop_rules.Receipt.text"),
        ('search=("status",)', "search=()", "search"),
        ('search=("status",)', 'search=("status",), raises=(KeyError,)', "raises"),
    ],
)
def test_the_piece_that_differs_is_named(
    old: str, new: str, piece: str, define: Callable[..., Definition]
) -> None:
    """All that a workflow reaches is part of it: helpers, methods, decorators, constants, classes."""
    before, changed = define(), define((old, new))
    assert describe_changes(before, changed) == f"`{piece}`"
    assert before.meaning_hash != changed.meaning_hash


def test_a_release_that_follows_one_function_more_runs_what_is_deployed(
    define: Callable[..., Definition],
) -> None:
    """What only this node counts is no change, as long as all that was deployed is here."""
    here = define()
    known = Interface.of(here)
    fewer = known._replace(pieces=known.pieces[:3]).encode()
    deployed = replace(here, meaning_hash="", ir=fewer, reach=b"")
    assert describe_changes(deployed, here) == ""
    assert describe_changes(here, deployed) != ""


def test_the_digests_of_code_stay_as_they_are(define: Callable[..., Definition]) -> None:
    """They are stored with what is deployed; other ones would park its runs after an upgrade."""
    found = {name: digest.hex() for name, digest in Interface.of(define()).pieces}
    assert found == {
        "app.order": "2c88e35c40ee77e5",
        "shop_rules.total": "1a688ab57efe3452",
        "shop_rules.Receipt.text": "467ab79ac733a5e3",
        "shop_rules.Receipt": "a14a1aacb7742f05",
        "shop_rules.STEPS": "4f7d32b6064ca57f",
        "shop_rules.LIMIT": "79b35e108e23988f",
        "shop_rules.rounded": "601737cf7a3e157e",
        "shop_rules.plus": "d51c69d5a227748a",
        "shop_rules.BASE": "2a01645ce72f3cc1",
        "shop_rules.MORE": "4595e80271eb79f9",
    }


def test_files_that_change_under_a_running_program_do_not_change_its_code(
    define: Callable[..., Definition],
) -> None:
    """The code of a workflow is what was there when it was registered."""
    before = define()
    started = sys.modules["app"].registry.workflows["order", 1]
    define(("paid {paid}", "{paid} paid"))
    assert python_definition(started) is before


def test_a_file_that_changed_before_its_workflow_was_registered_is_refused(tmp_path: Path) -> None:
    """The program does not run what the file says by now."""
    path = tmp_path / "late.py"
    path.write_text("from raftoral import Log\n\n\ndef late():\n    yield from Log('x')\n")
    function = load_file(path).late
    path.write_text("")
    with pytest.raises(UsageError, match="restart the program"):
        Registry(workflows=[durable("late")(function)])


def test_an_application_without_its_source_is_told_to_ship_it(tmp_path: Path) -> None:
    """A restart would not help."""
    path = tmp_path / "compiled.py"
    path.write_text("from raftoral import Log\n\n\ndef compiled():\n    yield from Log('x')\n")
    function = load_file(path).compiled
    path.unlink()
    with pytest.raises(UsageError, match=r"is missing: ship the \.py files"):
        Registry(workflows=[durable("compiled")(function)])
