"""Generates candidate repairs for a syntax error in a `.rwf` file. `syntax` tests them and picks one.

At ``if n > 0: return 1``, the parser only knows that it did not expect the colon. This module guesses what the author
meant, here ``if n > 0 { return 1 }``. Wrong guesses are cheap, because each repair is parsed before it is suggested. So
the conditions below are heuristics, and their numbers limit how far they look. `UnexpectedToken` offers, in order:

    habits       syntax carried over from another language (RWF0005), and keywords in the wrong place
    typos        a misspelled keyword (RWF0003), a missing bracket (RWF0004) or quote (RWF0002), or any other token
                 to insert, delete or replace (RWF0001)
    unexpected   a plain diagnosis without a repair
    cuts         edits that blank out the statement, so that parsing can go on

``masked`` is the source with comments and string contents blanked out, at unchanged offsets. ``accepted`` is the set of
tokens that the parser allows at a position: keywords and symbols by their text, others by names such as "INT". It also
tells where the position is. If it has "let", a statement may start there; if it has "workflow", a definition.

No repair adds a line. `CLOSE` is a character that stands for an inserted ``}`` that belongs on a line of its own.

Three imported lists group the keywords: `ITEMS` start a top-level definition (`workflow`, `record`), `STATEMENTS` start
a statement (`let`, `if`), and `CLAUSES` start an option within one (`timeout`, `retry`). A keyword that is not in
`RESERVED` may also name a value. `line_at` returns the start and end of a line's code, without surrounding whitespace.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.lang.diagnostics import Edit, Label, closest_match, minimal_edit, similarity
from raftoral.lang.grammar import DESCRIPTIONS, RESERVED, keywords
from raftoral.lang.recovery.characters import describe_bad_character
from raftoral.lang.recovery.habits import LINE_MAX, SYNTAX, find_habits, line_at, mask_strings
from raftoral.lang.recovery.scanner import CLOSE, ITEMS, STATEMENT_START, STATEMENTS
from raftoral.lang.source import Span
from raftoral.lang.words import CLAUSES

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftoral.lang.recovery.scanner import Scanner, Token

PLACEHOLDER: Final = "_0_"
"""Marks a placeholder token in a repair, for a value that the author must supply."""
# A placeholder for each kind of token. "UNAME" is a capitalized name.
_PLACEHOLDERS: Final = {
    "NAME": PLACEHOLDER,
    "UNAME": f"A{PLACEHOLDER}",
    "INT": f"1{PLACEHOLDER}0",
    "STRING": f'"{PLACEHOLDER}"',
}

# A rough lexer for the bad token, which the real lexer may have rejected. At the end of the file, it matches "".
_TOKEN: Final = re.compile(r'"[^"\n]*"|\d[\w.]*|\w+|->|=>|[=!<>]=|\.\.\.?|\?[?.]|//|.?', re.DOTALL)
_PAIRS: Final = {"(": ")", "[": "]", "{": "}"}
# The symbols that are tried as insertions and replacements, in this order.
_SYMBOLS: Final = (
    ",", ":", "=", "{", "()", "(", ".", "->", "..", ">", "<", "[", ")", "]", "}", "==",
)  # fmt: skip
# Symbols that are easily written for one another.
_SEPARATORS: Final = frozenset({",", ":", "=", ".", "->", "=>", "..", "...", "-", "|"})
# Keywords whose insertion is plausible even where many tokens are allowed.
_OFTEN_MISSING: Final = (
    "let", "return", "as", "else", "then", "timeout", "max", "raises", "on", "case", "expect",
)  # fmt: skip
_BLOCK_HEADER: Final = re.compile(
    r"(\} *)?(if|else|for|while|try|catch|finally|match|case|saga|race|parallel|branch|on|after"
    r"|fn|workflow|record|enum|error|test|await)\b"
)
# Where keywords belong, keyed by space-separated keywords.
_CONTEXTS: Final = {
    "else": "must follow an `if`, or an `await` with a timeout; handle errors with `try` and `catch`",
    "catch finally": "must follow the block of a `try`",
    "case": "must be inside a `match`",
    "branch": "must be inside a `parallel` or a `race`",
    "on": "must be inside a `race`; to wait for a single signal, use `await`",
    "after": "must be inside a `race`; for a plain wait, use `sleep`",
    "given mock expect": "must be inside a `test`",
    "retry backoff jitter deadline compensate at_most_once best_effort": "is a clause of `compute`",
    "collect tolerate": "must follow `for ... parallel`",
}
# The message and help for a statement in a block that allows none, keyed by a keyword that the block accepts.
_CONTENTS: Final = {
    "after": (
        "a `race` can contain only arms",
        "`on name as x { ... }`, `after 1h { ... }` or `branch a { ... }`",
    ),
    "branch": (
        "a `parallel` can contain only branches",
        "`parallel { branch a { ... } branch b { ... } }`",
    ),
    "case": ("a `match` can contain only cases", '`case "a" { ... }`'),
    "expect": (
        "a test can contain only `given`, `mock`, `at` and `expect`",
        "define values with `const`, outside the test",
    ),
    "workflow": (
        "statements must be inside a workflow",
        "`workflow name version 1 () { ... }`",
    ),
}


class Guess(NamedTuple):
    """A diagnosis of a syntax error, with the edits that would repair it, if any.

    - ``other``: a second location to show.
    - ``safe``: the edits are the only plausible fix.
    - ``is_confident``: it is trusted even if the program has other errors.
    - ``is_complete``: the edited line is the complete fix.
    - ``is_unlikely``: it makes the source parse, but is unlikely to be what was meant. It only lets parsing continue.
    """

    code: str
    message: str
    span: Span
    edits: tuple[Edit, ...] = ()
    label: str = ""
    help: str = ""
    other: Label | None = None
    safe: bool = False
    is_confident: bool = False
    is_complete: bool = False
    is_unlikely: bool = False

    @property
    def is_habit(self) -> bool:
        """Whether it is a habit from another language, which has the same cause wherever it occurs."""
        return self.code == "RWF0005"

    @staticmethod
    def format_line(line: str) -> str:
        """Format a repaired line for display, with ``...`` for its placeholders."""
        # It matches each form in `_PLACEHOLDERS`.
        return re.sub(rf'["A1]?{PLACEHOLDER}["0]?', "...", line)


def _edit(start: int, end: int, new: str) -> tuple[Edit, ...]:
    return (Edit(Span(start, end), new),)


class _Recent(NamedTuple):
    """A token at or shortly before an error: its text, the token before it, and what the parser allows in its place."""

    span: Span
    word: str
    previous: Token
    accepted: set[str]


class UnexpectedToken:
    """A syntax error: the token at offset ``at`` cannot follow ``tokens``."""

    def __init__(self, scanner: Scanner, text: str, tokens: list[Token], at: int) -> None:
        self._scanner, self._text, self._tokens, self.at = scanner, text, tokens, at
        self.masked = mask_strings(text).replace(CLOSE, "}")
        self._span = Span(*_TOKEN.match(self.masked, at).span())  # type: ignore[union-attr]
        self._last = tokens[-1]
        # The last six tokens, newest first. ``tokens`` starts with a dummy, which has no kind and is left out.
        earlier = [token for token in tokens[:-7:-1] if token.kind]
        spans = [self._span, *(Span(token.start, token.end) for token in earlier)]
        self._recent = [
            _Recent(span, text[slice(*span)], previous, scanner.accepted(previous))
            for span, previous in zip(spans, reversed(tokens), strict=False)
        ]
        """The bad token, and then those before it. The parser often notices a mistake a few tokens late."""
        # The offsets of the brackets that are still open.
        self._open: list[int] = []
        for token in tokens:
            # These are the grammar's names for `(`, `[` and `{`.
            if token.kind in ("LPAR", "LSQB", "LBRACE"):
                self._open.append(token.start)
            elif token.kind in ("RPAR", "RSQB", "RBRACE"):
                self._open.pop()

    def _indent(self, offset: int) -> int:
        return line_at(self.masked, offset)[0] - self.masked.rfind("\n", 0, offset) - 1

    def _starts_line(self, offset: int) -> bool:
        """Return whether ``offset`` is at the first token of its line, or at the end of the file."""
        return offset >= len(self.masked) or line_at(self.masked, offset)[0] == offset

    def _end_of_indented_block(self, offset: int) -> int:
        """Return the end of the line at ``offset`` together with the more deeply indented lines that follow it."""
        end = line_at(self.masked, offset)[1]
        deeper = re.compile(rf"(?:\s*\n[ \t]{{{self._indent(offset) + 1},}}+\S(?:[^\n]*\S)?)*")
        return deeper.match(self.masked, end).end()  # type: ignore[union-attr]

    # -------------------------------------------------------------- known patterns
    def habits(self) -> Iterator[Guess]:
        """Yield guesses for syntax from other languages, and for constructs in the wrong context."""
        # The error is in a `"""` that has no partner. The repair ends the string, and the blocks, at the file's end.
        if self._text.count('"""') % 2 and 0 <= self.at - (start := self._text.rfind('"""')) < 3:
            span = Span(start, start + 3)
            edits = _edit(len(self._text), len(self._text), '"""' + "}" * len(self._open))
            yield Guess(
                "RWF0002",
                "unterminated string",
                span,
                edits,
                'end it with `"""`',
                is_confident=True,
            )
        is_first_token = len(self._tokens) == 1
        # The file starts with `---`, `key:`, `{` or `<`. The repair blanks out all of it.
        if is_first_token and re.match(r"---|[\w-]+:|[{<]", self.masked[self.at :]):
            help_ = "a file starts like `workflow order version 1 (id: string) { ... }`"
            yield Guess(
                "RWF0005",
                "a `.rwf` file is not YAML, JSON or XML",
                self._span,
                self._blank_out(0, len(self.masked)),
                help=help_,
            )
        # A `/* ... */` over several lines. After a value, its `/` parses as a division, and the error is at the `*`.
        slash = self.at - 1 if self.masked.startswith("*", self.at) else self.at
        if comment := re.compile(r"/\*.*\n(?s:.*?)\*/").match(self.masked, slash, self.at + 5_000):
            message = "each line of a comment must start with `#`"
            yield Guess(
                "RWF0005",
                message,
                Span(comment.start(), comment.start() + 2),
                self._blank_out(*comment.span()),
            )
        # Search the lines of the last three tokens, each line once. A line is given by the offset of its code.
        lines = (line_at(self.masked, each.span.start)[0] for each in self._recent[:3])
        for line in dict.fromkeys(lines):
            yield from self._indented_block(line)
            yield from self._match_as_value(line)
            yield from self._listed_habits(line)
        yield from self._guess_misplaced()

    def _listed_habits(self, line: int) -> Iterator[Guess]:
        """Yield a guess for each pattern of the table `SYNTAX` that matches in a line and may explain the error."""
        # In a match, `new` is the rewritten text, or None if the pattern has only a message.
        matches = find_habits(SYNTAX, self._text, self.masked, line)
        for start, end, message, new, help_, safe in matches:
            old = self._text[start:end]
            if new is None:
                # Without a rewrite, the guess cannot be tested. So the match must reach the place of the error.
                if start <= self.at and end >= self._last.end:
                    yield Guess("RWF0005", message, Span(start, end), help=help_, safe=safe)
            elif start <= self._span.end and new != old:
                # A rewrite has "…" where the author must supply a value. A placeholder makes that parse: a number for
                # the count of a `retry`, and otherwise a name.
                gap = _PLACEHOLDERS["INT" if "retry" in new else "NAME"]
                repaired = new if "…" in old else new.replace("…", gap)
                yield Guess(
                    "RWF0005",
                    message,
                    minimal_edit(start, old, new).span,
                    _edit(start, end, repaired),
                    help=help_,
                    safe=safe,
                    is_confident=True,
                    is_complete=PLACEHOLDER not in repaired,
                )

    def _indented_block(self, line: int) -> Iterator[Guess]:
        """Yield repairs for an indented block that starts with a colon, a keyword or nothing instead of a brace."""
        code = self.masked[line : line_at(self.masked, line)[1]]
        if len(code) > LINE_MAX:
            return
        # What stands in place of the `{`: a final colon, a word, a colon before a one-line body, or the bare end of the
        # line.
        opener = re.search(r":$| +(?i:then|do|begin)\b|:(?= [^:]*$)|(?<![{,(])$", code)
        if not _BLOCK_HEADER.match(code) or opener is None:
            return
        start, end = line + opener.start(), line + opener.end()
        # `start` and `end` enclose the opener. `last` is where the body ends, and so where the `}` belongs.
        last = self._end_of_indented_block(line)
        if end < last == line + len(code):  # The body is on the same line: `if x: return 1`.
            edits = _edit(start, end, " {") + _edit(last, last, " }")
            yield Guess(
                "RWF0005",
                "a block needs braces",
                Span(start, end),
                edits,
                is_confident=True,
                is_complete=True,
            )
        # A `}` follows the indented lines, level with the header, so only the `{` is missing.
        if re.compile(rf"\s*\n[ \t]{{{self._indent(line)}}}\}}").match(self.masked, last):
            yield Guess(
                "RWF0004",
                "`{` is missing",
                Span(start, end),
                _edit(start, end, " {"),
                is_confident=True,
                is_complete=True,
            )
        elif end < last:
            # The body is indented below. A word that closes it, such as `end`, `endif` or `fi`, is removed.
            closer = re.compile(r"(\s*(?i:end(?: ?(?:if|for|while))?|fi|done)\b(?! *=))?")
            word = closer.match(self.masked, last)
            edits = (
                _edit(start, end, " {")
                + _edit(last, last, f" {CLOSE}")
                + self._blank_out(last, word.end() if word else last)
            )
            yield Guess(
                "RWF0005",
                "a block needs braces",
                Span(start, end),
                edits,
                help="and end the block with `}`",
                is_confident=True,
            )

    def _match_as_value(self, line: int) -> Iterator[Guess]:
        """Yield a repair for `match` used as an expression: move the `return`, `give` or assignment into each case."""
        header = re.compile(r"(return |give |\w+ = )match .*\{$", re.MULTILINE)
        if (head := header.match(self.masked, line)) is None:
            return
        prefix, prefix_span = head[1], Span(*head.span(1))  # Such as "return ".
        # It matches up to the start of a case's block, unless that is empty or starts with `fail` or `return`.
        cases = re.compile(r"^ *case .*?\{\s*+(?!fail |return )(?=[^}])", re.MULTILINE)
        edits = _edit(*prefix_span, "")
        for case in cases.finditer(self.masked, head.end(), self._end_of_indented_block(line)):
            edits += _edit(case.end(), case.end(), prefix)
        message = f"`match` is a statement, not an expression: move `{prefix}...` into each case"
        yield Guess("RWF0005", message, prefix_span, edits, is_confident=True, is_complete=True)

    def _guess_misplaced(self) -> Iterator[Guess]:
        """Yield guesses for a keyword that is assigned to, or used where its construct is not allowed."""
        for span, word, _, accepted in self._recent[:2]:
            rest = self.masked[span.end : span.end + 80]
            # A keyword that is not reserved, such as `start`, may name a value, but `start = 5` does not parse.
            is_assigned = self._starts_line(span.start) and re.match(r" *=(?!=)", rest)
            if word in keywords() - RESERVED and is_assigned:
                message = f"`{word}` is a keyword"
                help_ = f"use a more specific name, or `{word}_`"
                yield Guess("RWF0110", message, span, label="cannot be assigned to", help=help_)
            # The other guesses are for a word where a statement, a member of a block or a definition could start.
            may_start_something = not accepted.isdisjoint(("}", "workflow"))
            if word in accepted or not may_start_something:
                continue
            # The first words of the earlier lines that are indented like this one.
            above = re.findall(
                rf"(?m)^ {{{self._indent(span.start)}}}(\w+)",
                self.masked[max(0, span.start - 9_000) : span.start],
            )
            if word in ("catch", "finally") and above[-1:] in (["saga"], ["parallel"], ["race"]):
                help_ = f"wrap it in `try`: `try {{ {above[-1]} {{ ... }} }} {word} ...`"
                yield Guess(
                    "RWF0005", f"a `{above[-1]}` cannot have its own `{word}`", span, help=help_
                )
            for words, context in _CONTEXTS.items():
                if word in words.split():
                    yield Guess("RWF0005", f"`{word}` {context}", span, label="not allowed here")
            # A definition inside a body. If it is not indented, a `}` is more likely missing before it.
            is_indented = self._starts_line(span.start) and self._indent(span.start)
            if word in ITEMS and "let" in accepted and is_indented:
                yield Guess(
                    "RWF0005",
                    f"`{word}` must be outside of workflows and functions",
                    span,
                    help="move it to the top level",
                )
            for kind, (message, help_) in _CONTENTS.items():
                if word in STATEMENTS and kind in accepted:
                    yield Guess("RWF0005", message, span, help=help_)

    # -------------------------------------------------------------- typos
    def typos(self) -> Iterator[Guess]:
        """Yield repairs that change a single token or bracket."""
        yield from self._unterminated_string()
        for span, word, _, accepted in self._recent[:4]:
            is_name = word.isidentifier() and word not in keywords()
            if is_name and (keyword := closest_match(word, accepted & keywords())):
                message, label = f"unknown keyword `{word}`", f"did you mean `{keyword}`?"
                yield Guess(
                    "RWF0003",
                    message,
                    span,
                    _edit(*span, keyword),
                    label,
                    safe=True,
                    is_confident=True,
                    is_complete=True,
                )
        for span, word, previous, _ in self._recent[:3]:
            # `let let x` or `a,, b` in one line. A pair such as `))` or `++` is not taken for a repetition.
            is_same = word == self._text[previous.start : previous.end] and word not in ")]}"
            is_separate = previous.end < span.start or word in ",:"
            if is_same and is_separate and not self._starts_line(span.start):
                yield Guess(
                    "RWF0001",
                    f"`{word}` is repeated",
                    span,
                    _edit(previous.end, span.end, ""),
                    is_confident=True,
                    is_complete=True,
                )
        yield from self._braces()
        yield from self._unclosed()
        # Look for a name, type or value that was left out.
        for span, word, previous, accepted in self._recent[:3]:
            # The parser may have taken what follows a gap for the missing value: the first word of the next line, a
            # clause such as `timeout`, or the `{` of a block. So the gap may be before the bad token.
            may_follow_gap = self._starts_line(span.start) or word in (*CLAUSES, "{")
            if may_follow_gap or span == self._span:
                yield from self._guess_unfinished(span, previous, accepted)
        # Last, try everything that the parser allows at each of the recent tokens.
        for span, word, previous, accepted in self._recent:
            yield from self._guess_insertions(span, previous, accepted)
            yield from self._guess_replacements(span, word, accepted)

    def _unterminated_string(self) -> Iterator[Guess]:
        """Yield repairs that add a closing quote, if the line of the error has an odd number of quotes."""
        start, end = line_at(self.masked, self.at)
        line = self._text[start:end]
        has_odd_quotes = line.replace(r"\"", "").count('"') % 2
        if has_odd_quotes and len(line) < 300:
            # Try a closing quote at each place where a string usually ends, from the right.
            for found in [*re.finditer(r"[,)\]]| \}| \{$| for |$", line)][::-1]:
                at, quote = start + found.start(), start + line.rfind('"', 0, found.start())
                if quote >= start:
                    span = Span(quote, quote + 1)
                    yield Guess(
                        "RWF0002",
                        "unterminated string",
                        span,
                        _edit(at, at, '"'),
                        "it starts here",
                        is_confident=True,
                        is_complete=True,
                    )

    def _braces(self) -> Iterator[Guess]:
        """Locate a missing or extra ``}`` by the indentation, because the parser detects it only much later."""
        # Positive if the file lacks a `}`, and negative if it has one too many.
        surplus = self.masked.count("{") - self.masked.count("}")
        if not surplus:
            return
        # The offset of each open `{`, and the indentation of its line.
        opened: list[tuple[int, int]] = []
        end = indent = 0  # The end of the previous token, and the indentation of the current line.
        for current in [*(Span(token.start, token.end) for token in self._tokens[1:]), self._span]:
            char = self.masked[current.start : current.start + 1]
            is_first = "\n" in self.masked[end : current.start]
            indent = self._indent(current.start) if is_first else indent
            # The innermost open `{`. At the top level, -1 makes every line count as indented deeper.
            start, outer = opened[-1] if opened else (0, -1)
            # A block's lines are indented deeper than the line that opens it. Only its `}` is level with that line.
            has_left_block = indent < outer if char == "}" else indent <= outer
            if surplus > 0 and is_first and has_left_block:
                yield self._closed(start, end)
            if char == "{":
                opened.append((current.start, indent))
            elif char == "}":
                # A `}` is suspect if it is indented like the block's contents, or if it stands within a line that
                # deeper lines follow.
                if surplus < 0 and (
                    indent > outer
                    or (not is_first and self._end_of_indented_block(current.start) > current.end)
                ):
                    span = Span(current.start, current.end)
                    yield Guess(
                        "RWF0004",
                        "unmatched `}`",
                        span,
                        _edit(*span, ""),
                        "remove it, or add the matching `{`",
                        is_confident=True,
                    )
                del opened[-1:]
            end = current.end

    def _closed(self, opening: int, end: int) -> Guess:
        """Return the repair that closes, at offset ``end``, the bracket at offset ``opening``."""
        symbol = self.masked[opening]
        message = f"this `{symbol}` is never closed"
        span, close = Span(opening, opening + 1), _PAIRS[symbol]
        # Within one line, mirror the spacing: `{ a` gets ` }`, and `(a` gets `)`.
        if "\n" not in self.masked[opening:end]:
            edits = _edit(end, end, (" " if self.masked[opening + 1] == " " else "") + close)
            return Guess(
                "RWF0004", message, span, edits, "opened here", is_confident=True, is_complete=True
            )
        other = Label(Span(end - 1, end), f"add `{close}` below this line")
        edits = _edit(end, end, f" {CLOSE}" if symbol == "{" else close)
        return Guess("RWF0004", message, span, edits, "opened here", other=other, is_confident=True)

    def _unclosed(self) -> Iterator[Guess]:
        """Yield repairs for the innermost open bracket: correct a wrong closing bracket, or insert a missing one."""
        if not self._open:
            return
        opening, word = self._open[-1], self._recent[0].word
        close = _PAIRS[self.masked[opening]]
        # If the file's brackets of this sort are balanced, the mistake is another one.
        lacks_close = self.masked.count(self.masked[opening]) > self.masked.count(close)
        if lacks_close and word in _PAIRS.values() and word != close:
            message = f"`{self.masked[opening]}` must be closed by `{close}`"
            other = Label(Span(opening, opening + 1), "opened here")
            yield Guess(
                "RWF0004",
                message,
                self._span,
                _edit(*self._span, close),
                other=other,
                is_confident=True,
                is_complete=True,
            )
        if lacks_close:
            # Try the closing bracket after each of the last tokens, from the right.
            for token in self._tokens[:-30:-1]:
                if token.start >= opening:
                    yield self._closed(opening, token.end)

    def _guess_unfinished(self, span: Span, previous: Token, accepted: set[str]) -> Iterator[Guess]:
        """Yield guesses for a missing name, type or value that the author must supply."""
        last, at = self._text[previous.start : previous.end], Span(previous.start, previous.end)
        # Only a new line, punctuation or a clause suggests that something was left out before it.
        if not (
            self._starts_line(span.start)
            or self.masked[span.start] in ")]},{=("
            or self._text[slice(*span)] in CLAUSES
        ):
            return
        if {"let", "}"} <= accepted:  # The statement is complete.
            return
        for symbol, what in (
            (" =", "a value"),
            (":", "a type"),
            (" ->", "a type"),
            (" for", "a workflow"),
            (" as", "a name"),
            (" returns", "a value"),
        ):
            # Guess the symbol where the parser allows little else, as the `=` after `let total`.
            is_forced = symbol.strip() in accepted and len(accepted) < 6 and "(" not in accepted
            # A word that starts its line may be a field without a type, but is not taken for half an assignment.
            if is_forced and (symbol == ":" or not self._starts_line(previous.start)):
                message = f"`{symbol.strip()}` and {what} are missing"
                yield Guess(
                    "RWF0001",
                    message,
                    at,
                    _edit(at.end, at.end, f"{symbol} {PLACEHOLDER}"),
                    is_confident=True,
                )
        # Insert a placeholder of the first kind that the parser allows.
        for kind in [terminal for terminal in _PLACEHOLDERS if terminal in accepted][:1]:
            after = {".": "the name of a field", ":": "a type", "->": "a type", "<": "a type"}
            # Where a duration is allowed, any expression is.
            what = "a value" if "DURATION" in accepted else after.get(last, DESCRIPTIONS[kind])
            message = f"{what} is missing after `{last}`"
            yield Guess(
                "RWF0001",
                message,
                at,
                _edit(at.end, at.end, (" " if last not in ".(<" else "") + _PLACEHOLDERS[kind]),
                is_confident=self._starts_line(span.start),
            )

    def _guess_insertions(self, span: Span, previous: Token, accepted: set[str]) -> Iterator[Guess]:
        """Yield a repair for each accepted symbol or keyword, inserted between ``previous`` and ``span``."""
        for new in _choices(accepted):
            # A keyword goes to the start of the token's line. Anything else follows the previous token.
            if new.isalpha() and self._starts_line(span.start):
                at, text = span.start, f"{new} "
            else:
                is_spaced = new.isalpha() or new in ("=", "==", "->", "{", "}")
                left = " " if is_spaced else ""
                right = " " if is_spaced and previous.end == span.start else ""
                at, text = previous.end, left + new + right
            # Trust an insertion right at the error if the parser allows little else there, or if it is a comma.
            is_confident = span == self._span and (len(accepted) < 5 or new == ",")
            # Where many tokens would do, one that happens to make the source parse says little about the intent.
            is_any_operator = "+" in accepted and new in ("==", "<", ">", ".")
            is_any_keyword = new.isalpha() and new not in _OFTEN_MISSING and len(accepted) > 8
            is_unlikely = is_any_operator or is_any_keyword
            yield Guess(
                "RWF0001",
                f"`{new}` is missing",
                Span(at, at),
                _edit(at, at, text),
                "here",
                is_confident=is_confident,
                is_complete=True,
                is_unlikely=is_unlikely,
            )

    def _guess_replacements(self, span: Span, word: str, accepted: set[str]) -> Iterator[Guess]:
        """Yield repairs that delete the token ``word``, or replace it with an accepted symbol or keyword."""
        # The end of the file cannot be replaced, and a foreign character gets a better diagnosis from `unexpected`.
        if not word or "\n" in word or not word.isascii():
            return
        message = f"unmatched `{word}`" if word in ")]}" else f"`{word:.30}` is not allowed here"
        is_value = word[0].isalnum() or word[0] == '"'
        # A deletion must neither leave two spaces in a row, nor join the words on both sides into one.
        blank = self._text[span.end : span.end + 1] == " " and self._text[span.start - 1].isspace()
        joins_words = self._text[span.start - 1 : span.end + 1].replace(word, "").isalnum()
        yield Guess(
            "RWF0001",
            message,
            span,
            _edit(span.start, span.end + blank, " " if joins_words else ""),
            _expected(accepted),
            is_complete=not is_value,
            # Deleting a name or a literal that the parser has already accepted is only a last resort.
            is_unlikely=is_value and word not in keywords() and span != self._span,
        )
        for new in (choices := _choices(accepted)):
            is_alike = similarity(word, new) > 0.6 or {word, new} <= _SEPARATORS
            # Among few choices, a word for a word or a symbol for a symbol is plausible too.
            is_one_of_few = len(choices) < 5 and word.isalpha() == new.isalpha()
            is_unlikely = not (is_alike or is_one_of_few)
            message = f"expected `{new}`, found `{word:.30}`"
            space = " " if new in ("=", "->") and not self._text[span.start - 1].isspace() else ""
            yield Guess(
                "RWF0001",
                message,
                span,
                _edit(*span, space + new),
                is_complete=True,
                is_unlikely=is_unlikely,
            )

    # -------------------------------------------------------------- fallbacks
    def unexpected(self) -> Guess:
        """Return a plain diagnosis: the token that the parser found, and what it expected."""
        span, word, last, accepted = self._recent[0]
        # If a new statement starts, or the file ends, in the middle of a construct, blame the line before it.
        starts_anew = self._starts_line(self.at) and (
            not word or STATEMENT_START.match(self._text, self.at)
        )
        may_end_here = accepted & {"}", "$END"}
        # Only `=` is allowed after a name that starts a statement; see the end of this method.
        follows_lone_name = accepted == {"="}
        if starts_anew and not may_end_here and not follows_lone_name:
            message = "this line is incomplete" if word else "unexpected end of file"
            return Guess("RWF0001", message, Span(last.start, last.end), label=_expected(accepted))
        if word == '"':
            return Guess(
                "RWF0002",
                "unterminated string",
                span,
                label='add `"`, or use `"""` for a multi-line string',
            )
        if word[:1].isdigit() and "INT" in accepted and "DURATION" in accepted:
            return Guess(
                "RWF0002",
                "this number has an invalid suffix",
                span,
                label="units are ms s m h d w, or a currency such as EUR",
            )
        if word and (not word[0].isascii() or not word[0].isprintable() or word in "$@`~^&\\'!"):
            message, label = describe_bad_character(word[0])
            return Guess("RWF0002", message, Span(self.at, self.at + 1), label=label)
        # The parser reads an unknown word at the start of a statement as the target of an assignment, and fails only at
        # the next token. Blame that word.
        if follows_lone_name and "let" in self._recent[1].accepted:
            span, word, _, accepted = self._recent[1]
        return Guess(
            "RWF0001",
            f"unexpected `{word:.30}`" if word else "unexpected end of file",
            span,
            label=_expected(accepted),
        )

    def _blank_out(self, start: int, end: int) -> tuple[Edit, ...]:
        """Return the edit that replaces a range with spaces, and keeps its newlines."""
        return _edit(start, end, re.sub(".", " ", self._text[start:end]))

    def cuts(self) -> Iterator[tuple[Edit, ...]]:
        """Yield edits that blank out the statement, then each enclosing statement, up to the definition."""
        # The mistake may be in the line of the bad token, or in that of the token before it.
        for anchor in dict.fromkeys([self.at, self._last.start]):
            # Go up line by line. ``deepest`` is the indentation of the last statement that was yielded, and 0 ends the
            # search. It starts one higher, so that the anchor's own line counts.
            start, deepest = anchor, self._indent(anchor) + 1
            while deepest and start >= 0:
                start, end = line_at(self.masked, start)
                # Going up, an enclosing statement is a line that is indented less, and does not start with a bracket.
                is_outer = start < end and self._indent(start) < deepest
                if is_outer and self.masked[start] not in ")]}{":
                    deepest, end = self._indent(start), self._end_of_indented_block(start)
                    # The statement goes on in a line of the same depth that starts with a bracket, `else`, `catch` or
                    # `finally`.
                    more = re.compile(
                        rf"\s*\n[ \t]{{{deepest}}}(?=[)\]{{}}]|else\b|catch\b|finally\b)"
                    )
                    while found := more.match(self.masked, end):
                        end = self._end_of_indented_block(found.end())
                    yield self._blank_out(start, end)
                start = self.masked.rfind("\n", 0, start)


def _choices(accepted: set[str]) -> list[str]:
    """Return the symbols and keywords to try. Where a field may start, keywords are names and are skipped."""
    is_field_start = {"let", "workflow"} <= accepted  # Only there are both of these words allowed.
    words = [] if is_field_start else sorted(accepted & keywords() - {"true", "false", "none"})
    symbols = [symbol for symbol in _SYMBOLS if symbol.replace("()", "(") in accepted]
    # `let` is the first keyword to be tried.
    return symbols + sorted(words, key=lambda word: word != "let")


def _expected(accepted: set[str]) -> str:
    """Summarize the accepted tokens as a label, such as "expected a value"."""
    # The first entry whose tokens are all accepted describes the position.
    for needed, what in (
        ({"NAME", "STRING", "INT"}, "a value"),
        ({"let", "if"}, "a statement"),
        ({"let"}, "a field"),
        ({"expect"}, "a test step"),
        ({"workflow", "{"}, "`{`"),
        ({"workflow"}, "a definition"),
    ):
        if needed <= accepted:
            return f"expected {what}"
    # Any operator may follow a complete value, so list only the tokens that end it.
    if "+" in accepted:
        accepted = accepted & {"{", "}", ")", "]", ",", "else", "then", "in"}
    # "A name" covers a capitalized name too. The optional `edition` of a workflow's header is not suggested.
    listed = accepted - {"UNAME" if "NAME" in accepted else "", "EDITION"}
    names = sorted({DESCRIPTIONS.get(terminal, f"`{terminal}`") for terminal in listed})
    return f"expected {' or '.join(names[:5])}" if names else "nothing is allowed here"
