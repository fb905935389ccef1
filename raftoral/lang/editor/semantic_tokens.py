"""Semantic highlighting: classifies each token by what it refers to.

Lexical tokens are available for any text, even an invalid one. Names are classified with the symbol index, which
requires a text that parses. Keywords and names that add events to a run's history get a modifier, so that an
editor can emphasize them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.lang.lexer import pieces

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftoral.lang.symbols import Index

KINDS: Final = (
    "namespace", "class", "enum", "struct", "parameter", "variable", "property", "event",
    "function", "type", "keyword", "comment", "string", "number", "operator",
)  # fmt: skip
MODIFIERS: Final = ("declaration", "readonly", "documentation", "async")
"""The token modifiers. LSP's ``async`` is used for anything that writes an event."""


class SemanticToken(NamedTuple):
    """A token within one line: its offsets, one of `KINDS`, and any of `MODIFIERS`."""

    start: int
    end: int
    kind: str
    marks: tuple[str, ...] = ()


# The token kind and modifiers for each kind of symbol.
_SYMBOLS: Final[dict[str, tuple[str, tuple[str, ...]]]] = {
    "activity": ("function", ("async",)),
    "branch": ("property", ()),
    "callback": ("event", ()),
    "case": ("enum", ()),
    "checkpoint": ("property", ("async",)),
    "constant": ("variable", ("readonly",)),
    "enum": ("enum", ()),
    "error": ("struct", ()),
    "field": ("property", ()),
    "file": ("namespace", ()),
    "function": ("function", ()),
    "input": ("parameter", ()),
    "policy": ("variable", ("readonly",)),
    "query": ("event", ()),
    "record": ("struct", ()),
    "result": ("variable", ("readonly",)),
    "signal": ("event", ()),
    "type": ("type", ()),
    "update": ("event", ()),
    "value": ("variable", ("readonly",)),
    "variable": ("variable", ()),
    "workflow": ("class", ()),
}


def classify_tokens(text: str, index: Index | None) -> list[SemanticToken]:
    """Return the tokens of a text in order. They do not overlap or span lines."""
    named = {} if index is None else dict(_symbol_tokens(index))
    tokens: list[SemanticToken] = []
    end = 0
    for start, value, kind, marks in pieces(text):
        if start < end:
            continue  # The lexer splits `mail.send`, which the previous token has covered as one name.
        if (name := named.get(start)) is not None:
            tokens.append(name)
            end = name.end
            continue
        # A multi-line string becomes one token for each line.
        at = start
        for line in value.splitlines(keepends=True):
            if line.strip():
                tokens.append(SemanticToken(at, at + len(line.rstrip("\r\n")), kind, marks))
            at += len(line)
    return tokens


def _symbol_tokens(index: Index) -> Iterator[tuple[int, SemanticToken]]:
    """Yield the start offset and token of each declaration and use of a symbol."""
    for symbol in (*index.symbols, *index.imported):
        kind, marks = _SYMBOLS[symbol.kind]
        for use in symbol.uses:
            # A symbol with a `path` is declared in that imported file. Its `span` lies there, so it could equal that of
            # a use in this text only by chance.
            modifiers = ("declaration", *marks) if use == symbol.span and not symbol.path else marks
            yield use.start, SemanticToken(use.start, use.end, kind, modifiers)
