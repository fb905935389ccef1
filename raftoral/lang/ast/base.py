"""Syntax nodes for identifiers, type annotations and parameters."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from raftoral.lang.ast.expressions import Expr
    from raftoral.lang.source import Span


@dataclass(frozen=True, slots=True)
class Ident:
    """An identifier. A dotted name, such as ``payments.charge``, is a single identifier."""

    span: Span
    text: str


@dataclass(frozen=True, slots=True)
class TypeRef:
    """A type annotation, such as ``list<T>``, ``t.Order`` or ``Order?``."""

    span: Span
    name: str
    arguments: tuple[TypeRef, ...]
    optional: bool


@dataclass(frozen=True, slots=True)
class Param:
    """``name: type = default``; a field of a record or error has the same form."""

    span: Span
    name: Ident
    type: TypeRef
    default: Expr | None
