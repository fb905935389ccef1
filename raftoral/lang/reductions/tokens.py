"""Helpers for the reductions: spans and identifiers from tokens, and error reporting.

A reduction is a parser callback that builds the syntax node of one grammar rule.
"""

from __future__ import annotations

from contextvars import ContextVar
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from lark import Token

from raftoral.lang.ast import Ident
from raftoral.lang.source import Span

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.lang import ast
    from raftoral.lang.diagnostics import Diagnostics


@dataclass(frozen=True, slots=True)
class Reading:
    """The context that reductions need besides their tokens.

    ``text`` is the whole source. ``parse_interpolation`` parses the expression between two offsets in it.
    """

    text: str
    diagnostics: Diagnostics
    parse_interpolation: Callable[[int, int], ast.Expr]


reading: Final[ContextVar[Reading]] = ContextVar("reading")
"""The context of the source that is currently being parsed."""


def span(first: Any, last: Any) -> Span:
    """Return the span from ``first`` to ``last``, each of which is a token or a node."""
    start: int = first.start_pos if type(first) is Token else first.span.start  # type: ignore[assignment]
    end: int = last.end_pos if type(last) is Token else last.span.end  # type: ignore[assignment]
    return Span(start, end)


def at(token: Token) -> Span:
    """Return the span of one token."""
    return Span(token.start_pos, token.end_pos)  # type: ignore[arg-type]


def ident(token: Token) -> Ident:
    """Convert a token to an identifier."""
    return Ident(Span(token.start_pos, token.end_pos), token.value)  # type: ignore[arg-type]


def optional_ident(token: Token | None) -> Ident | None:
    """Convert an optional token to an identifier."""
    return None if token is None else ident(token)


def dotted_ident(tokens: list[Token]) -> Ident:
    """Join name tokens into one dotted identifier."""
    if len(tokens) == 1:
        return ident(tokens[0])
    return Ident(span(tokens[0], tokens[-1]), ".".join(token.value for token in tokens))


def last(children: list[Any]) -> Any:
    """Return the last child that is not None."""
    return next(child for child in reversed(children) if child is not None)


def report(code: str, message: str, where: Span, label: str = "") -> None:
    """Report an error in the source that is being parsed."""
    reading.get().diagnostics.error(code, message, where, label)
