"""Checks ``mock NAME real``, with which a test runs an imported workflow and the children in its file.

In our workflow language, a file imports the workflow `payment`, and its own workflow `order` starts that as a child. A
test of `order` usually mocks `payment`, so the checker reads only its signature. But with the line ``mock payment
real``, the test runs the body of `payment`, and the bodies of the workflows in the same file that `payment` starts. So
those bodies must be checked too. Their errors belong to the other file, and are reported here as one diagnostic.

The checker's classes that appear here are:

- `Definitions`: what one file declares and imports. ``find("children", name)`` returns all versions of a workflow.
- `Child`: the signature of one such version. Its ``origin`` is the `Definitions` of the file that declares it.
- `Workflow`: a checked body. The constructor does the checking, and ``children`` then has the (name, version) of each
  workflow that the body starts.
"""

from __future__ import annotations

import shlex
from contextlib import suppress
from typing import TYPE_CHECKING

from raftoral.lang import ast
from raftoral.lang.check.workflows import Workflow
from raftoral.lang.diagnostics import Diagnostics, Suggestion, TooManyErrors, did_you_mean

if TYPE_CHECKING:
    from raftoral.lang.definitions import Child, Definitions


class RealChildren:
    """Finds the imported workflows that the tests of one file run. Their bodies are checked only for that."""

    def __init__(self, definitions: Definitions, diagnostics: Diagnostics) -> None:
        self._definitions, self._diagnostics = definitions, diagnostics
        # For the path of each imported file, its checked workflows and their errors.
        self._checked: dict[str, tuple[list[Workflow], Diagnostics]] = {}

    def of(self, test: ast.TestDef) -> list[Workflow]:
        """Return the imported workflows that a test runs."""
        found: list[Workflow] = []
        for step in test.steps:
            if isinstance(step, ast.MockReal) and (child := self._resolve(step, test)):
                bodies = self._bodies(child.origin, step)
                # Start with all versions of the named workflow, and add the workflows of that file that they start.
                todo = [each for each in bodies if each.node.name.text == child.name.text]
                while todo:
                    if (body := todo.pop()) not in found:
                        found.append(body)
                        todo += (
                            b for b in bodies if (b.node.name.text, b.node.version) in body.children
                        )
        return found

    def _resolve(self, step: ast.MockReal, test: ast.TestDef) -> Child | None:
        """Return the imported workflow that a ``mock NAME real`` line names, or None.

        Reports why it cannot run, if so. A workflow of the test's own file needs no such line, and gives None without
        an error.
        """
        name, find, error = step.name, self._definitions.find, self._diagnostics.error
        versions: list[Child] = find("children", name.text) or []
        # The test's other `mock` lines, which replace a callee instead of running it.
        mocks = (each for each in test.steps if isinstance(each, ast.Mock | ast.MockTakes))
        if not versions and find("activities", name.text):
            label = "mock it with `returns`, or test it from Python with `real=True`"
            error("RWF0220", "a test block cannot run an activity", name.span, label)
        elif not versions:
            known = self._definitions.names("children")
            # For `payment`, suggest the imported `shop.payment`.
            same = (Suggestion(each) for each in known if each.endswith(f".{name.text}"))
            label = next(same, None) or did_you_mean(name.text, known, "not declared")
            error("RWF0203", f"cannot find workflow `{name.text}`", name.span, label)
        # A *contract* declares a workflow without a body, so there is nothing to run.
        elif all(each.definition.block is None for each in versions):
            label = "import the file that has its body, or mock it with `returns`"
            error("RWF0220", f"`{name.text}` is only a contract", name.span, label)
        # `find` returns the same list object for the same workflow, however it is spelled.
        elif other := next((m for m in mocks if find("children", m.name.text) is versions), None):
            error(
                "RWF0220",
                f"`{name.text}` is both real and mocked",
                other.span,
                "remove one of the two",
            )
        elif versions[0].origin is not self._definitions:
            return versions[0]
        return None

    def _bodies(self, origin: Definitions, step: ast.MockReal) -> list[Workflow]:
        """Return the checked workflows of an imported file, and report at ``step`` if they have errors."""
        if origin.path not in self._checked:
            bodies, local = self._checked[origin.path] = [], Diagnostics()
            # While a body is checked, `origin` reports some errors itself, such as an undefined type. Collect those in
            # `local` too.
            origin.diagnostics = local
            # The limit on errors only ends the check early. One error is enough for the report below.
            with suppress(TooManyErrors):
                bodies += (Workflow(each, origin, local) for each in origin.workflows)
        bodies, local = self._checked[origin.path]
        if local.has_errors:
            label = f"`raftoral check {shlex.quote(origin.path)}` shows them"
            self._diagnostics.error("RWF0132", f"`{origin.path}` has errors", step.name.span, label)
        return bodies
