"""Evaluates the expressions of a `.rwf` test block, and checks a test of functions, which starts no run.

`.rwf` is Raftoral's own workflow language. In a test block (a *trial*), a line such as ``expect total(items) == 30``
may call the file's functions. The evaluator runs only the code of a compiled workflow, a `Unit`. So `BlockValues` makes
an empty unit with the test's types and functions, and evaluates each expression in that.

A `Node` is compiled code as nested lists. Variables are numbered *slots* of a list, whose slot 0 is a `Meter`. That
counts the work of an evaluation down from `FUEL`, so that an endless loop fails. `raftoral.testing.blocks` runs the
tests that do start a workflow.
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

_SHOWN_CHARACTERS_MAX: Final = 200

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
        # The types and the functions to which an expression may refer.
        self._context = compiler.context

    def value(self, node: Node, frame: Sequence[Any] = ()) -> Any:
        """Evaluate an expression. ``frame`` holds the values of its variables, by slot."""
        # The node calls functions by file and name, but the evaluator finds them by their index in the unit.
        linked = number_calls(node, self._trial.numbers)
        evaluate = expression(linked, self._context)
        # `Shared` holds what the code can read as `self`. A test has only `self.started`.
        meter = Meter(FUEL, Shared({"started": self.started}))
        # The test has `slots` variables. Those that `frame` does not supply are None.
        unset = [None] * (self._trial.slots - len(frame))
        # If the evaluation uses up its fuel, `ErrorBoundary` raises that as `WorkflowFailed`, as in a run.
        with ErrorBoundary(meter):
            return evaluate([meter, *frame, *unset])

    def mismatch(self, expected: Expectation, frame: Sequence[Any], notation: RwfNotation) -> str:
        """Describe a failed expectation, with both operands if it is a comparison."""
        condition, operand_types = expected.test, expected.operands
        # An expectation that the run fails has no condition. One that is not a single operation has no operand types.
        if condition is None or len(operand_types) != 2:
            return "the expectation is false"
        # The node of `a == b` is ["do", name of the operation, [a, b]].
        operands = condition[2]
        # `notation` writes a value of a given type as `.rwf` source.
        left, right = (
            notation.typed(self.value(operand, frame), kind, _SHOWN_CHARACTERS_MAX)
            for operand, kind in zip(operands, operand_types, strict=True)
        )
        return f"left is {left}, right is {right}"


def wrong_expectations(trial: CheckedTest, compiled: Compiled) -> Iterator[tuple[Span, str]]:
    """Yield the place and the description of each failed expectation of a test without a workflow."""
    values = BlockValues(trial)
    # To write a value, `RwfNotation` needs the declarations of its types. An `Inspector` gets them by parsing the
    # source and its imports again, so it is made only on first use.
    notation = RwfNotation(lambda: Inspector(compiled.source, compiled.imported.get))
    for each in trial.expectations:
        try:
            # `test` is the condition. Only the expectation that a run fails has none, and that needs a workflow.
            if each.test and not values.value(each.test):
                yield each.span, values.mismatch(each, (), notation)
        except WorkflowFailed as error:
            yield each.span, f"it fails with {error_line(error, notation)}"
