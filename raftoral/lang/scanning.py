"""A contextual lexer for the parser that is cheaper to construct than lark's.

Lark builds a lexer for every parser state up front, each with a regular expression that lists the keywords. Here
a lexer is built only when its state is reached. Keywords are looked up in a dict, and states that accept the same
symbols and literals share one regular expression. That takes a fifth of the work. A test checks that both lexers
produce the same tokens.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any, Final

from lark.lexer import BasicLexer, ContextualLexer

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from lark.common import LexerConf
    from lark.lexer import TerminalDef
    from lark.utils import TextSlice

_NAME: Final = "NAME"
_WORD: Final = r"(?P<NAME>[a-z_][A-Za-z0-9_]*)"


class StateLexer(ContextualLexer):
    """Lark's contextual lexer, with each state's lexer built on first use."""

    def __init__(
        self, conf: LexerConf, states: Mapping[int, Collection[str]], always_accept: object = ()
    ) -> None:
        shared = _Shared(conf)
        self.lexers: Any = _Lexers(shared, states)
        self._shared = shared

    @property
    def root_lexer(self) -> Any:  # type: ignore[override]  # lark builds it eagerly
        """The lexer for all terminals, used for input that the current state rejects."""
        return self._shared.lexer(frozenset(self._shared.terminals))


class _Lexers(dict[int, "_Lexer"]):
    """The lexers by parser state, each created on its first lookup."""

    def __init__(self, shared: _Shared, states: Mapping[int, Collection[str]]) -> None:
        self._shared = shared
        self._states = states

    def __missing__(self, state: int) -> _Lexer:
        lexer = self[state] = self._shared.lexer(frozenset(self._states[state]))
        return lexer


class _Shared:
    """The terminals and caches that all lexers of a parser share."""

    def __init__(self, conf: LexerConf) -> None:
        self.conf = conf
        ordered = sorted(
            conf.terminals,
            key=lambda t: (-t.priority, -t.pattern.max_width, -len(t.pattern.value), t.name),
        )
        self.terminals = {t.name: t for t in ordered}
        self.words = {t.pattern.value: t.name for t in ordered if _is_word(t)}
        self.ignored = frozenset(conf.ignore)
        self._lexers: dict[frozenset[str], _Lexer] = {}
        self._patterns: dict[tuple[str, ...], re.Pattern[str]] = {}

    def lexer(self, accepts: frozenset[str]) -> _Lexer:
        """Return the lexer for the states that accept exactly these terminals."""
        if accepts not in self._lexers:
            self._lexers[accepts] = _Lexer(self, self.ignored | accepts & self.terminals.keys())
        return self._lexers[accepts]

    def pattern_for(self, names: tuple[str, ...]) -> re.Pattern[str]:
        """Return a regular expression that matches the named terminals, in order, or else a word."""
        if names not in self._patterns:
            parts = [f"(?P<{name}>{self.terminals[name].pattern.to_regexp()})" for name in names]
            self._patterns[names] = re.compile("|".join([*parts, _WORD]))
        return self._patterns[names]


class _Lexer(BasicLexer):
    """The lexer for one set of terminals."""

    def __init__(self, shared: _Shared, names: frozenset[str]) -> None:
        self.ignore_types = shared.ignored
        self.newline_types = frozenset({"WS", "LONG_STRING", "STRING", "COMMENT"})
        self.terminals_by_name = shared.terminals
        self.terminals = [terminal for name, terminal in shared.terminals.items() if name in names]
        self.callback = shared.conf.callbacks
        self._words = {word: name for word, name in shared.words.items() if name in names}
        # The token type of a word that is not an accepted keyword, or None if no name is allowed here.
        self._other = _NAME if _NAME in names else None
        hidden = self._words.values() if self._other else ()
        self.allowed_types = names.difference(hidden)
        symbols = [t.name for t in self.terminals if t.name != _NAME and not _is_word(t)]
        self._match = shared.pattern_for(tuple(symbols)).match

    @property
    def scanner(self) -> Any:
        """The object from which lark reads ``allowed_types`` for its errors."""
        return self

    def match(self, text: TextSlice[str], pos: int) -> tuple[str, str] | None:
        """Return the text and type of the token at ``pos``, or None."""
        matched = self._match(text.text, pos, text.end)
        if matched is None:
            return None
        value, name = matched[0], matched.lastgroup
        if name == _NAME:
            name = self._words.get(value, self._other)
        return None if name is None else (value, name)


def _is_word(terminal: TerminalDef) -> bool:
    return terminal.pattern.type == "str" and terminal.pattern.value.isidentifier()
