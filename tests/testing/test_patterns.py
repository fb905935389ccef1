"""The patterns in Python pass the tests of the same patterns in `.rwf`."""

from __future__ import annotations

import re
from datetime import UTC, datetime
from functools import partial
from typing import TYPE_CHECKING, Any

import pytest

from raftoral import Registry
from raftoral.registry.definition import rwf_definition
from raftoral.replay.history import CellSet
from raftoral.testing.blocks import _definitions_with_stubs, _TrialRunner
from raftoral.testing.world import World
from raftoral.values.tagged import flatten
from tests.testing.patterns import FOLDER, compiled, in_python

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.lang.check.test_blocks import CheckedTest, Expectation

pytestmark = pytest.mark.usefixtures("strict")


def as_class(value: Any) -> Any:
    """Return a case of an enum with fields, ``["Ask", {"who": ...}]``, as the classes here have it."""
    match value:
        case [str(name), dict(fields)]:
            return {"case": name, **fields}
        case list():
            return [as_class(one) for one in value]
        case _:
            return value


def as_case(value: Any) -> Any:
    """Return the other way round."""
    if not isinstance(value, dict) or "case" not in value:
        return value
    fields = {name: one for name, one in value.items() if name != "case" and one is not None}
    return [value["case"], fields] if fields else value["case"]


class InPython(_TrialRunner):
    """A test of a `.rwf` file, run with Python code."""

    def __init__(self, trial: CheckedTest, name: str) -> None:
        self.name = name
        super().__init__(trial, compiled(name))

    def world_of(self, mocks: dict[str, Callable[..., Any]]) -> World:
        """Return a world with the Python workflows, and stand-ins for children."""
        registry = in_python(self.name)
        others = [
            each
            for each in _definitions_with_stubs(self.compiled, self.trial)
            if (each.name, each.version) not in registry.workflows
        ]
        return World(registry, definitions=others, mocks=mocks, real=True)

    def value(self, node: Any, frame: list[Any] | None = None) -> Any:
        """Return the value of an expression; what a run is given has the form of the classes."""
        found = super().value(node, frame)
        return as_class(found) if frame is None else found

    def frame(self, one: Expectation, outcome: list[Any]) -> list[Any]:
        """Return what the expectations see."""
        return super().frame(one, [as_case(flatten(outcome[0])), *outcome[1:]])


NAMES = sorted(path.stem for path in FOLDER.glob("*.rwf"))


@pytest.mark.sampled
@pytest.mark.parametrize("name", NAMES)
def test_a_pattern_in_python_passes_the_tests_of_its_rwf_file(name: str) -> None:
    """Same input, same mocks, same signals at the same times: what is expected there holds here."""
    trials = compiled(name).tests
    assert trials
    for trial in trials:
        assert not InPython(trial, name).verdict().wrong, trial.title


def january(day):
    """Return a time shortly after the start of a test."""
    return datetime(2026, 1, day, tzinfo=UTC)


# fmt: off
LOOPS = {
    # The last parcel comes when one worker has gone home.
    "08_sliding_window": ({"workers": 2}, 2, [
        ("4h", "parcel", {"id": "a"}, "a"), ("5h", "parcel", {"id": "a"}, "a"), ("9h", "parcel", {"id": "b"}, "b")]),
    # The first person responds twice, after the second was asked.
    "17_approval": ({"text": "?", "people": ["mo", "lea"]}, ["Refused", {"by": "mo"}], [
        ("30h", "decide", {"by": "mo", "yes": False}, "m"), ("31h", "decide", {"by": "mo", "yes": False}, "m")]),
    # A ring that was too early is delivered again in time, and a note comes after its loop.
    "19_signals": ({}, {"kept": ["a", "b"], "fresh": None}, [
        ("1m", "note", {"text": "a"}, "a"), ("2m", "note", {"text": "a"}, "a"), ("3m", "ring", {"who": "x"}, "x"),
        ("2h", "note", {"text": "b"}, "b"), ("130m", "ring", {"who": "x"}, "x"), ("140m", "note", {"text": "c"}, "c")]),
    # The first turn is left after its lease, and again under a new id during the second one.
    "20_mutex": ({"lease": "1h"}, [(1, "ann"), (61, None), (70, "ann"), (90, None), (90, "bob"), (150, None)], [
        ("1m", "enter", {"who": "ann"}, ""), ("65m", "leave", {"who": "ann", "turn": 1}, "a"),
        ("70m", "enter", {"who": "ann"}, ""), ("71m", "enter", {"who": "bob"}, ""),
        ("80m", "leave", {"who": "ann", "turn": 1}, "b"), ("90m", "leave", {"who": "ann", "turn": 2}, "c")]),
    # The first move is delivered again after the second one, and after the reminder.
    "23_timers": ({"who": "ann", "text": "!", "due": january(5)}, january(12), [
        ("1d", "move", {"due": january(9)}, "a"), ("6d", "move", {"due": january(12)}, "b"),
        ("7d", "move", {"due": january(9)}, "a"), ("20d", "move", {"due": january(9)}, "a")]),
    # The checkout comes twice, after a year.
    "24_entity": ({"customer": "ann"}, {"tea": 2}, [
        ("1m", "add", {"sku": "tea", "qty": 2}, "t"), ("2m", "add", {"sku": "tea", "qty": 2}, "t"),
        ("365d", "checkout", {}, "c"), ("366d", "checkout", {}, "c")]),
    # The first ticket is released again, under a new id, while the second holder has its seat.
    "27_pool": ({"seats": 1}, [(1, ["ann"]), (5, []), (5, ["bob"]), (6, ["bob"])], [
        ("1m", "acquire", {"who": "ann"}, ""), ("2m", "acquire", {"who": "bob"}, ""),
        ("3m", "acquire", {"who": "cy"}, ""), ("5m", "release", {"ticket": 1}, "a"),
        ("6m", "release", {"ticket": 1}, "b")]),
}
"""Each pattern that receives signals in a loop: its input, outcome, and messages as time, name, value and id."""
# fmt: on


def test_every_pattern_with_a_signal_and_a_loop_has_late_and_repeated_signals():
    """A new one needs a row in `LOOPS`."""
    texts = {name: (FOLDER / f"{name}.rwf").read_text() for name in NAMES}
    looping = re.compile(r"^  signal .*^ +(for|while) ", re.MULTILINE | re.DOTALL)
    assert [name for name, text in texts.items() if looping.search(text)] == [*LOOPS]


@pytest.mark.sampled
@pytest.mark.parametrize("language", ["python", "rwf"])
@pytest.mark.parametrize("name", LOOPS)
def test_a_late_or_repeated_signal_is_not_taken_for_another(name, language):
    """The outcome is the result, or for the lock and the pool, the minutes at which their holders are set."""
    given, expected, messages = LOOPS[name]
    definition = rwf_definition(compiled(name).units[0 if name == "27_pool" else -1])
    mocks = {"parcels.pack": "packed", "chat.ask": None, "mail.remind": None}
    world = (
        World(in_python(name), mocks=mocks, real=True)
        if language == "python"
        else World(Registry(), definitions=[definition], mocks=mocks, real=True)
    )
    world.start(definition.name, given)
    for after, message, value, message_id in messages:
        if message in ("enter", "add", "acquire"):
            world.at(after, partial(world.update, "run", message, value, update_id=message_id))
        else:
            world.at(after, partial(world.signal, "run", message, value, signal_id=message_id))
    world.run()
    holders = [
        (
            (at - world.times()[0]) // 60_000,
            event.value
            if event.path == "inside"
            else [each["who"] for each in flatten(event.value)],
        )
        for at, event in zip(world.times(), world.events(), strict=True)
        if isinstance(event, CellSet) and event.path in ("inside", "held")
    ]
    assert (holders[1:] or as_case(world.result())) == expected
    world.close()
