"""Statement and branch coverage for the tests of `.rwf` workflows.

`.rwf` is Raftoral's own workflow language. A *unit* is one compiled workflow, and ``ir`` is its encoded code.

While a test runs, an instrumented copy of the code writes into `Notes` the number of each statement that it reaches,
and of each branch that it takes. Those numbers count the statements in source order. So `Coverage.covered` parses the
source again to find their lines.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftoral.lang import ast
from raftoral.lang.branches import branches_at, statements
from raftoral.lang.diagnostics import Diagnostics
from raftoral.lang.evaluate.notes import Notes
from raftoral.lang.evaluate.program import Program, load
from raftoral.lang.evaluate.run import begin
from raftoral.lang.parse import parse

if TYPE_CHECKING:
    from raftoral.lang.compile import Compiled
    from raftoral.lang.ir import Unit
    from raftoral.lang.source import Source
    from raftoral.registry.definition import Definition
    from raftoral.replay.history import RunStarted
    from raftoral.replay.scheduler import Begin, Body


@dataclass(frozen=True, slots=True)
class Covered:
    """The statement and branch coverage of one workflow.

    A branch is one alternative at a statement: each block of an `if` or `match`, a loop with and without
    iterations, each `catch`, each branch of a `parallel`, and each arm of a `race`. ``missed`` lists the lines of
    the statements that were not reached. ``skipped`` lists the line and label of each branch that was not taken.
    """

    name: str
    version: int
    statements: int
    reached: int
    missed: tuple[int, ...]
    branches: int
    taken: int
    skipped: tuple[tuple[int, str], ...]


class Coverage:
    """Collects coverage for the workflows of a file. Function bodies are not counted."""

    def __init__(self, compiled: Compiled) -> None:
        self._compiled = compiled
        self.notes = {unit.ir: Notes() for unit in compiled.units}
        """The statements reached and the branches taken so far, keyed by each workflow's compiled code."""
        self._programs = {ir: Program(load(ir).unit, notes) for ir, notes in self.notes.items()}

    def knows(self, definition: Definition) -> bool:
        """Return whether a definition is one of the file's workflows."""
        return definition.ir in self._programs

    def begin(self, definition: Definition) -> Begin:
        """Return the function that starts an instrumented run of one of the file's workflows."""
        program = self._programs[definition.ir]

        def start(started: RunStarted) -> Body:
            return begin(program, started.input, started)

        return start

    def covered(self) -> list[Covered]:
        """Return the coverage so far for each workflow. Line numbers refer to the compiled source."""
        source = self._compiled.source
        tree = parse(source, Diagnostics())
        assert tree is not None, "it was compiled"
        bodies = {
            (item.name.text, item.version): statements(item.block)
            for item in tree.items
            if isinstance(item, ast.WorkflowDef) and item.block is not None
        }
        results = []
        for ir, notes in self.notes.items():
            unit = load(ir).unit
            results.append(_measure_coverage(unit, bodies[unit.name, unit.version], notes, source))
        return results


def _measure_coverage(unit: Unit, body: list[ast.Stmt], notes: Notes, source: Source) -> Covered:
    """Compare a workflow's statements (``body``) with those that ``notes`` recorded as executed."""
    missed: set[int] = set()
    skipped: list[tuple[int, str]] = []
    branches = 0
    for number, statement in enumerate(body):
        if number not in notes.reached:
            line, _ = source.place(statement.span.start)
            missed.add(line)
        for branch, (label, start) in enumerate(branches_at(statement)):
            branches += 1
            if (number, branch) not in notes.taken:
                line, _ = source.place(start)
                skipped.append((line, label))
    return Covered(
        unit.name,
        unit.version,
        statements=len(body),
        reached=len(notes.reached),
        missed=tuple(sorted(missed)),
        branches=branches,
        taken=len(notes.taken),
        skipped=tuple(sorted(skipped)),
    )
