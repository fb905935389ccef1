"""Every event class is explicitly classified by every rule that would otherwise pass over it silently.

A rule's members come from the source. Its non-members are listed in `event_sets.txt`. A new event class is in
neither, so these tests fail until its author has decided each rule.
"""

from __future__ import annotations

import ast
import inspect
import textwrap
from pathlib import Path
from pkgutil import resolve_name
from types import UnionType
from typing import NamedTuple, get_args

import pytest

from raftoral.replay import history

CATEGORIES = ("Yielded", "Answer", "Arrival")


def _read_exclusions() -> dict[str, list[str]]:
    """Return the excluded class names by rule. A rule starts a line, and its names are indented below it."""
    exclusions: dict[str, list[str]] = {}
    names: list[str] = []
    for line in Path(__file__).with_name("event_sets.txt").read_text().splitlines():
        if line.startswith(" "):
            names += line.split()
        elif line and not line.startswith("#"):
            assert line not in exclusions, f"{line} is listed twice"
            names = exclusions[line] = []
    return exclusions


EXCLUSIONS = _read_exclusions()


def _names(classes: object) -> list[str]:
    """Return the class names in a union, a collection, or the keys of a dict."""
    return [each.__name__ for each in get_args(classes) or classes]


def _event_classes() -> set[str]:
    """Return the name of every event class, even of one that is not yet part of `history.Event`."""
    defined = {
        name
        for name, value in vars(history).items()
        if inspect.isclass(value)
        and issubclass(value, tuple)
        and value.__module__ == history.__name__
    }
    return defined | {*_names(history.Event), *_names(history._TAGS)}


def _members(rule: str) -> set[str]:
    """Return the classes that a rule names, and their subclasses unless it is a table by exact class."""
    named = _named(rule)
    is_table = isinstance(resolve_name(f"raftoral.{rule}"), dict)
    return named | {"AskEnded"} if "ActivityEnded" in named and not is_table else named


def _named(rule: str) -> set[str]:
    """Return the event classes that a set or a table contains, or that the body of a function names."""
    target = resolve_name(f"raftoral.{rule}")
    if not inspect.isfunction(target):
        return {*_names(target)}
    (function,) = ast.parse(textwrap.dedent(inspect.getsource(target))).body
    nodes = (node for statement in function.body for node in ast.walk(statement))
    return {
        getattr(node, "id", None) or getattr(node, "attr", "") for node in nodes
    } & _event_classes()


def _unclassified(rule: str) -> set[str]:
    return _event_classes() - _members(rule) - {*EXCLUSIONS[rule]}


def test_every_event_class_has_one_category_and_a_tag() -> None:
    """No class is missing from the unions that mypy checks, or from the encoding."""
    categorized = [name for each in CATEGORIES for name in _names(getattr(history, each))]
    assert sorted(categorized) == sorted(_event_classes()) == sorted(_names(history._TAGS))


def test_every_set_of_events_is_listed() -> None:
    """A new set in `history` needs its exclusions too."""
    unions = {name for name, value in vars(history).items() if isinstance(value, UnionType)}
    sets = {f"replay.history:{name}" for name in unions - {"Event", *CATEGORIES}}
    assert sets == {rule for rule in EXCLUSIONS if rule.startswith("replay.history:")}


@pytest.mark.sampled
@pytest.mark.parametrize("rule", EXCLUSIONS)
def test_a_rule_classifies_every_event_class(rule: str) -> None:
    """Each class is either a member or excluded. So a change to a rule's members also fails."""
    missing = sorted(_unclassified(rule))
    assert not missing, f"add {missing} to {rule}, or exclude it in tests/replay/event_sets.txt"
    assert sorted(EXCLUSIONS[rule]) == sorted(_event_classes() - _members(rule))


def test_a_new_event_class_is_unclassified_in_every_rule(monkeypatch: pytest.MonkeyPatch) -> None:
    """The check itself works: no rule classifies a new class by default."""

    class Nudged(NamedTuple):
        path: str

    monkeypatch.setattr(history, "Event", history.Event | Nudged)
    assert EXCLUSIONS
    for rule in EXCLUSIONS:
        with pytest.raises(AssertionError, match=r"add \['Nudged'\] to "):
            test_a_rule_classifies_every_event_class(rule)
