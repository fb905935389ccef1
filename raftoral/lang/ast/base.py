"""Syntax nodes for identifiers, type annotations and parameters."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.lang.node import node

if TYPE_CHECKING:
    from raftoral.lang.ast.expressions import Expr
    from raftoral.lang.source import Span


@node
class Ident:
    """An identifier. A dotted name, such as ``payments.charge``, is a single identifier."""

    span: Span
    text: str


@node
class TypeRef:
    """A type annotation, such as ``list<T>``, ``t.Order`` or ``Order?``."""

    span: Span
    name: str
    arguments: tuple[TypeRef, ...]
    optional: bool


@node
class Param:
    """``name: type = default``; a field of a record or error has the same form."""

    span: Span
    name: Ident
    type: TypeRef
    default: Expr | None
