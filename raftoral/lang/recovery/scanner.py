"""A recognizer that runs the parser's tables without building a tree, and can resume from any earlier token.

Error recovery tries many small edits of a source, and asks for each how far the parser then gets. Parsing from the
start each time would be slow. So each token keeps the LALR parser's stack, and a trial resumes just before its edit.

It is stricter than the grammar in one respect: a keyword that starts a statement never continues the line above.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias

from lark import TextSlice
from lark.parsers.lalr_analysis import Shift

from raftoral.lang.grammar import fixed_texts
from raftoral.lang.words import EFFECTS

if TYPE_CHECKING:
    from lark import Lark

Stack: TypeAlias = "tuple[int, Any]"
"""A parser stack as a linked list: the top state and the rest."""

CLOSE: Final = "\ue000"
"""Placeholder for an inserted ``}`` that belongs on its own line, so that line numbers do not change."""

# The keywords that start a top-level definition.
ITEMS: Final = (
    "import", "const", "record", "enum", "error", "policy", "activity", "fn", "workflow", "test",
)  # fmt: skip
STATEMENTS: Final = (
    *EFFECTS, "let", "var", "require", "return", "fail", "give", "break", "continue", "signal", "query", "update",
    "if", "match", "while", "for", "try",
)  # fmt: skip
# The keywords that start a part of a `match`, a `parallel`, a `race` or a test.
MEMBERS: Final = ("case", "branch", "on", "after", "given", "mock", "at", "expect")
# Such a keyword before a word or a string, as in `sleep 5m`. Before an operator, as in `start and end`, it is a name.
STATEMENT_START: Final = re.compile(
    rf'({"|".join(ITEMS + STATEMENTS + MEMBERS)}) +(?!(and|or|in|is|if|for|then|else) )[\w"]'
)
_BLANK: Final = re.compile(r"(?:[ \t\r\n]+|#[^\n]*)*+")


class Token(NamedTuple):
    """A token, with the parser's stack after it.

    ``kind`` is the name of its terminal in the grammar.
    """

    start: int
    end: int
    kind: str
    stack: Stack


class Scanner:
    """Recognizes tokens with the parser's tables. ``work`` counts the tokens read so far."""

    def __init__(self, parser: Lark) -> None:
        frontend: Any = parser.parser
        table = frontend.parser.parser.parse_table
        # For each parser state: its actions by terminal or rule, and the lexer for the terminals that it allows.
        self._states, self._lexers = table.states, frontend.lexer.lexers
        self._end = table.end_states["start"]
        # The dummy token with which a list of tokens starts.
        self.first = Token(start=0, end=0, kind="", stack=(table.start_states["start"], None))
        self.fixed = fixed_texts(parser)
        self.work = 0

    def shift(self, stack: Stack, kind: str) -> Stack | None:
        """Return the stack after shifting a token, or None if the token is not valid here."""
        while entry := self._states[stack[0]].get(kind):
            action, target = entry  # A state to shift to, or a rule to reduce by.
            if action is Shift:
                return target, stack
            # Reduce: pop a state for each symbol of the rule, and push the state that follows the rule's name.
            for _ in target.expansion:
                _, stack = stack
            _, state = self._states[stack[0]][target.origin.name]
            stack = state, stack
            if state == self._end:
                return stack
        return None

    def accepted(self, previous: Token) -> set[str]:
        """Return the terminals that may follow a token: keywords and symbols by their text, others by name."""
        # Terminals have uppercase names. A state may list one that fails after its reductions, so try each.
        kinds = (kind for kind in self._states[previous.stack[0]] if kind.isupper())
        return {self.fixed.get(kind, kind) for kind in kinds if self.shift(previous.stack, kind)}

    def read(self, text: str, tokens: list[Token]) -> int | None:
        """Scan on from the last of ``tokens``, appending to them. Returns the offset of the first error, or None."""
        text_slice, (_, end, _, stack) = TextSlice.cast_from(text), tokens[-1]
        while True:
            self.work += 1
            at = _BLANK.match(text, end).end()  # type: ignore[union-attr]
            if at == len(text):
                return None if self.shift(stack, "$END") else at
            lexeme = (
                (CLOSE, "RBRACE")
                if text[at] == CLOSE
                else self._lexers[stack[0]].match(text_slice, at)
            )
            if lexeme is None:
                return at
            word, kind = lexeme
            if (shifted := self.shift(stack, kind)) is None:
                return at
            # After an unfinished `let x =`, the grammar reads the `sleep` of the next line's `sleep 5m` as a name, and
            # would fail only at `5m`. Stop here, right after the line that has the mistake.
            if kind == "NAME" and "\n" in text[end:at] and STATEMENT_START.match(text, at):
                return at
            stack, end = shifted, at + len(word)
            tokens.append(Token(at, end, kind, stack))


def before(tokens: list[Token], offset: int) -> int:
    """Return the index of the last token that an edit at ``offset`` cannot affect."""
    return max(0, bisect_left(tokens, offset, key=lambda token: token.end) - 1)
