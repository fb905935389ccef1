"""Advice for a `.rwf` diagnostic about a string or an int that stands where a timestamp belongs.

A timestamp is written without quotes, and with a time and a zone: ``2026-05-01T12:00:00Z``. In quotes it is a string. A
bare date such as ``2026-05-01`` is read as a subtraction, and so is an int.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeAlias

from raftoral.lang import ast
from raftoral.lang.boundary import parse_timestamp
from raftoral.lang.diagnostics import Edit, Fix
from raftoral.lang.reductions.literals import has_whole_millis
from raftoral.lang.types import INT, STRING, TIMESTAMP, ListType, Type, required

if TYPE_CHECKING:
    from collections.abc import Sequence

Advice: TypeAlias = tuple[tuple[str, ...], tuple[Fix, ...]]
"""The help and the fixes of a diagnostic."""


def timestamp_advice(node: ast.Expr, kind: Type) -> Advice:
    """Return the advice for an expression of type ``kind`` that should be a timestamp, or a list of them."""
    items: Sequence[ast.Expr] = node.items if isinstance(node, ast.ListOf) else [node]
    edits = []
    for item in items:
        # A string that is computed at run time has to be parsed there.
        if not isinstance(item, ast.Literal) and kind == STRING:
            return ("parse it with `decode(timestamp, ...)`",), ()
        if not isinstance(item, ast.Literal) or not parse_timestamp(text := str(item.value)):
            return ("write a date, a time and a zone, without quotes: `2026-05-01T12:00:00Z`",), ()
        # A timestamp literal cannot be more precise than a millisecond.
        if not has_whole_millis(text):
            return ("write it without quotes, and with at most three digits after the seconds",), ()
        # The string is a valid timestamp, so the fix removes its quotes. A literal needs the "T" in place of a space.
        edits.append(Edit(item.span, text.replace(" ", "T")))
    literals = ", ".join(edit.text for edit in edits)
    return (f"write it without quotes: `{literals}`",), (
        Fix(f"write `{literals}`", tuple(edits), safe=True),
    )


def mismatch_advice(*operands: tuple[ast.Expr, Type]) -> Advice:
    """Return the advice for expressions that need a common type, if one is a timestamp and another should be."""
    # Compare the items of lists, and ignore the `?` of optional types.
    kinds = [required(kind.item if isinstance(kind, ListType) else kind) for _, kind in operands]
    for (node, _), kind in zip(operands, kinds, strict=True):
        if TIMESTAMP in kinds and kind in (STRING, INT):
            return timestamp_advice(node, kind)
    return (), ()
