"""Evaluates the expressions of a `.rwf` test block, and checks a test of functions, which starts no run.

`.rwf` is Raftoral's own workflow language. In a test block (a *trial*), a line such as ``expect total(items) == 30``
may call the file's functions. The evaluator runs only the code of a compiled workflow, a `Unit`. So `BlockValues` makes
an empty unit with the test's types and functions, and evaluates each expression in that.

A `Node` is compiled code as nested lists. Variables are numbered *slots* of a list, whose slot 0 is the `Meter` that
limits the work of an evaluation. `raftoral.testing.blocks` runs the tests that do start a workflow.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from raftoral.errors import WorkflowFailed
from raftoral.lang.check.nodes import number_calls
from raftoral.lang.evaluate.expressions import expression
from raftoral.lang.evaluate.frames import ErrorBoundary, Meter, Shared
from raftoral.lang.evaluate.program import Compiler
from raftoral.lang.inspecting import Inspector
from raftoral.lang.ir import FUEL, Unit
from raftoral.lang.notation import RwfNotation
from raftoral.replay.display.describe import error_line
from raftoral.testing.world import START_TIME
from raftoral.values import instant_of

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from raftoral.lang.check.test_blocks import CheckedTest, Expectation
    from raftoral.lang.compile import Compiled
    from raftoral.lang.ir import Node
    from raftoral.lang.source import Span

_EMPTY: Final = Unit(
    name="test", version=1, inputs=[], output=["none"], raises=[], records=[], enums=[], errors=[], activities=[],
    children=[], signals=[], updates=[], queries=[], search=[], functions=[], slots=0, body=[], fuel=FUEL,
)  # fmt: skip


class BlockValues:
    """The expressions of one test. ``started`` is the time at which its clock starts."""

    def __init__(self, trial: CheckedTest) -> None:
        self._trial = trial
        self.started = trial.clock or instant_of(START_TIME)
        compiler = Compiler(replace(_EMPTY, records=trial.records, enums=trial.enums))
        compiler.functions_of(trial.functions)
        self._context = compiler.context

    def value(self, node: Node, frame: Sequence[Any] = ()) -> Any:
        """Evaluate an expression. ``frame`` holds the values of its variables, by slot."""
        # Turn the node into a function of the slots.
        run = expression(number_calls(node, self._trial.numbers), self._context)
        meter = Meter(FUEL, Shared({"started": self.started}))
        # The meter counts down from `FUEL`. The variables that `frame` does not supply are None.
        slots = [meter, *frame]
        with ErrorBoundary(meter):
            return run(slots + [None] * (self._trial.slots + 1 - len(slots)))

    def mismatch(self, expected: Expectation, frame: Sequence[Any], notation: RwfNotation) -> str:
        """Describe a failed expectation, with both operands if it is a comparison."""
        if expected.test is None or len(expected.operands) != 2:
            return "the expectation is false"
        # Item 2 of a comparison's node has its two operands, and `operands` has their types. `notation` writes a value
        # as `.rwf` source, here shortened to 200 characters.
        left, right = (
            notation.typed(self.value(side, frame), kind, 200)
            for side, kind in zip(expected.test[2], expected.operands, strict=True)
        )
        return f"left is {left}, right is {right}"


def wrong_expectations(trial: CheckedTest, compiled: Compiled) -> Iterator[tuple[Span, str]]:
    """Yield the place and the description of each failed expectation of a test without a workflow."""
    values = BlockValues(trial)
    notation = RwfNotation(lambda: Inspector(compiled.source, compiled.imported.get))
    for each in trial.expectations:
        try:
            if each.test and not values.value(each.test):
                yield each.span, values.mismatch(each, (), notation)
        except WorkflowFailed as error:
            yield each.span, f"it fails with {error_line(error, notation)}"
