"""A check for a warning calls no application code, and costs a correct use next to nothing."""

import sys
from dataclasses import fields, is_dataclass
from decimal import Decimal
from typing import Annotated, Optional

import pytest

from raftoral import Compute, ForEach, activity, durable, testing
from raftoral.advice import slips
from raftoral.convert.scalar_arguments import scalar_parameters, scalar_problem
from raftoral.interface.views import RunView
from raftoral.registry.app import unchecked
from raftoral.replay.effects import AcceptedUpdate, Cell, Effect, Pending, RunInfo, RunRef
from raftoral.replay.effects.branches import Outcome, Outcomes, Won

COMPARABLE = [AcceptedUpdate, Effect, Outcome, Outcomes, Pending, RunInfo, RunRef, RunView, Won]


def added_calls(operation):
    """Return how many functions of the checks an operation calls."""
    files = []
    before = sys.getprofile()
    sys.setprofile(
        lambda frame, event, _: event == "call" and files.append(frame.f_code.co_filename)
    )
    try:
        operation()
    finally:
        sys.setprofile(before)
    return sum(
        "replay/slips" in each or "advice/slips" in each or "scalar_arguments" in each
        for each in files
        if each != __file__
    )


def blank(kind):
    """Return an instance whose fields are all empty."""
    made = object.__new__(kind)
    for each in fields(kind) if is_dataclass(kind) else ():
        object.__setattr__(made, each.name, ())
    return made


@pytest.mark.parametrize("kind", COMPARABLE)
def test_correct_uses_of_a_handle_stay_within_their_budgets(kind):
    """None of them looks for its caller's line."""
    one, other, nothing = blank(kind), blank(kind), None
    assert added_calls(lambda: one == other) <= 2  # Python may try both sides.
    assert added_calls(lambda: one == nothing) <= 2
    assert added_calls(lambda: {one: 1}) == 0


def test_other_correct_uses_stay_within_their_budgets():
    """These are the truth of outcomes, a checkpoint in a list, and arguments of their declared types."""
    outcomes, cell = blank(Outcomes), Cell("c", 1, int)
    assert added_calls(lambda: bool(outcomes)) == 0
    assert added_calls(lambda: cell in [cell]) == 0
    parameters = scalar_parameters(takes_scalars)
    assert added_calls(lambda: scalar_problem(parameters, (1, 1.0), {})) == 1


def test_outcomes_may_be_tested_and_used_as_keys():
    """Both uses have a meaning of their own."""

    @durable
    def mailing(count: int):
        outcomes = yield from ForEach("m", range(count), lambda _: Compute(None, "send")).tolerate()
        return len({*outcomes} - {*outcomes.of("failed")}) if outcomes else "nobody"

    with unchecked(), slips.capture() as found:
        results = [testing.run(mailing, each, mocks={"send": None}).result for each in (0, 2)]
    assert (results, found) == (["nobody", 2], [])


class Lazy:
    """Like a translated text before the settings are loaded."""

    def _fail(self, *_):
        raise RuntimeError("the settings are not loaded")

    __repr__ = __str__ = __eq__ = _fail
    __class__ = property(_fail)
    __hash__ = object.__hash__


def takes_scalars(
    a: int,
    b: float | None,
    c: Optional[Decimal] = None,
    d: "bool | None" = None,
    e: int | str = 0,
    f: list[int] | None = None,
):
    """Have each spelling of a scalar type, and two other types."""


@pytest.mark.long
def test_annotations_are_compared_and_never_formatted():
    """A lazy text may be anywhere in one."""
    lazy = Lazy()

    def greet(name, other):
        return name

    greet.__annotations__ = {"name": Annotated[str, lazy], "other": lazy}
    assert activity("greet")(greet)("declared", 1) == "declared"
    declared = [each.declared for each in scalar_parameters(takes_scalars)]
    assert declared == [("int",), ("float",), ("Decimal",), ("bool",)]


def test_no_check_resolves_a_lazy_object():
    """`isinstance` would, through its ``__class__``."""
    assert blank(Effect).__eq__(Lazy()) is NotImplemented
