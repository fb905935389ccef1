"""The patterns in Python pass the tests of the same patterns in `.rwf`."""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING, Any

import pytest

from raftoral import Registry, Workflow
from raftoral._assets import asset
from raftoral.lang.compile import compile_source
from raftoral.lang.source import Source
from raftoral.registry.apps import load_file
from raftoral.tagged import flatten
from raftoral.testing.blocks import _definitions_with_stubs, _TrialRunner
from raftoral.testing.world import World

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.lang.check.test_blocks import CheckedTest, Expectation
    from raftoral.lang.compile import Compiled

FOLDER = asset("workflows") / "patterns"


@cache
def compiled(name: str) -> Compiled:
    """Return a pattern in `.rwf`."""
    return compile_source(Source(f"{name}.rwf", (FOLDER / f"{name}.rwf").read_text()))


@cache
def in_python(name: str) -> Registry:
    """Return the same pattern in Python."""
    found = vars(load_file(FOLDER / f"{name}.py")).values()
    return Registry(workflows=[one for one in found if isinstance(one, Workflow)])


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
        return World(registry, definitions=others, mocks=mocks)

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
