"""Warns of `.rwf` workflows that name no edition, in a project whose other workflows have edition 2."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftoral.lang import ast
from raftoral.lang.diagnostics import Diagnostic

if TYPE_CHECKING:
    from collections.abc import Iterator

MESSAGE: Final = "this workflow names no edition, but others in the project have edition 2"
LABEL: Final = "a step has one attempt, and any error fails the run"


def has_edition_2(file: ast.File | None) -> bool:
    """Return whether a workflow of a file has edition 2. ``file`` is None after a syntax error."""
    return any(each.edition > 1 for each in _workflows(file))


def missing_editions(file: ast.File | None) -> Iterator[Diagnostic]:
    """Yield a warning for each workflow of a file that names no edition."""
    advice = "write `edition 2` after a new version, or `edition 1` to keep the older rules"
    for each in _workflows(file):
        if not each.names_edition:
            yield Diagnostic(
                "RWF0706", MESSAGE, each.span, LABEL, (), (advice,), severity="warning"
            )


def _workflows(file: ast.File | None) -> list[ast.WorkflowDef]:
    items = file.items if file else ()
    return [each for each in items if isinstance(each, ast.WorkflowDef) and each.block is not None]
