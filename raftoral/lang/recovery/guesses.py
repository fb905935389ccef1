"""Generates candidate repairs for a syntax error, most likely first. `syntax` tests them and picks one.

A habit is syntax carried over from another language. ``masked`` is the source with comments and string contents
blanked out, at unchanged offsets. ``accepted`` is the set of tokens that the parser allows at a position. `CLOSE`
stands for an inserted ``}`` that belongs on a line of its own, so that line numbers do not change.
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
_PLACEHOLDERS: Final = {
    "NAME": PLACEHOLDER,
    "UNAME": f"A{PLACEHOLDER}",
    "INT": f"1{PLACEHOLDER}0",
    "STRING": f'"{PLACEHOLDER}"',
}

_TOKEN: Final = re.compile(r'"[^"\n]*"|\d[\w.]*|\w+|->|=>|[=!<>]=|\.\.\.?|\?[?.]|//|.?', re.DOTALL)
_PAIRS: Final = {"(": ")", "[": "]", "{": "}"}
_SYMBOLS: Final = (
    ",",
    ":",
    "=",
    "{",
    "()",
    "(",
    ".",
    "->",
    "..",
    ">",
    "<",
    "[",
    ")",
    "]",
    "}",
    "==",
)
_OFTEN_MISSING: Final = (
    "let",
    "return",
    "as",
    "else",
    "then",
    "timeout",
    "max",
    "raises",
    "on",
    "case",
    "expect",
)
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
        return re.sub(rf'["A1]?{PLACEHOLDER}["0]?', "...", line)


def _edit(start: int, end: int, new: str) -> tuple[Edit, ...]:
    return (Edit(Span(start, end), new),)


class UnexpectedToken:
    """A syntax error: the token at offset ``at`` cannot follow ``tokens``."""

    def __init__(self, scanner: Scanner, text: str, tokens: list[Token], at: int) -> None:
        self._scanner, self._text, self._tokens, self.at = scanner, text, tokens, at
        self.masked = mask_strings(text).replace(CLOSE, "}")
        self._span = Span(*_TOKEN.match(self.masked, at).span())  # type: ignore[union-attr]
        self._last = tokens[-1]
        spans = [
            self._span,
            *(Span(token.start, token.end) for token in tokens[:-7:-1] if token.kind),
        ]
        self._recent = [
            (span, text[slice(*span)], previous, scanner.accepted(previous))
            for span, previous in zip(spans, reversed(tokens), strict=False)
        ]
        """The bad token and those before it, each as (span, text, previous token, tokens accepted there)."""
        # The offsets of the brackets that are still open.
        self._open: list[int] = []
        for token in tokens:
            if token.kind in ("LPAR", "LSQB", "LBRACE"):
                self._open.append(token.start)
            elif token.kind in ("RPAR", "RSQB", "RBRACE"):
                self._open.pop()

    def _indent(self, offset: int) -> int:
        return line_at(self.masked, offset)[0] - self.masked.rfind("\n", 0, offset) - 1

    def _starts_line(self, offset: int) -> bool:
        return offset >= len(self.masked) or line_at(self.masked, offset)[0] == offset

    def _end_of_indented_block(self, offset: int) -> int:
        """Return the end of the line at ``offset`` together with the more deeply indented lines that follow it."""
        end = line_at(self.masked, offset)[1]
        deeper = re.compile(rf"(?:\s*\n[ \t]{{{self._indent(offset) + 1},}}+\S(?:[^\n]*\S)?)*")
        return deeper.match(self.masked, end).end()  # type: ignore[union-attr]

    # -------------------------------------------------------------- known patterns
    def habits(self) -> Iterator[Guess]:
        """Yield guesses for syntax from other languages, and for constructs in the wrong context."""
        if self._text.count('"""') % 2 and 0 <= self.at - (start := self._text.rfind('"""')) < 3:
            span, edits = (
                Span(start, start + 3),
                _edit(len(self._text), len(self._text), '"""' + "}" * len(self._open)),
            )
            yield Guess(
                "RWF0002",
                "unterminated string",
                span,
                edits,
                'end it with `"""`',
                is_confident=True,
            )
        if len(self._tokens) == 1 and re.match(r"---|[\w-]+:|[{<]", self.masked[self.at :]):
            help_ = "a file starts like `workflow order version 1 (id: string) { ... }`"
            yield Guess(
                "RWF0005",
                "a `.rwf` file is not YAML, JSON or XML",
                self._span,
                self._blank_out(0, len(self.masked)),
                help=help_,
            )
        if comment := re.compile(r"/\*.*\n(?s:.*?)\*/").match(
            self.masked, self.at - self.masked.startswith("*", self.at), self.at + 5_000
        ):
            message = "each line of a comment must start with `#`"
            yield Guess(
                "RWF0005",
                message,
                Span(comment.start(), comment.start() + 2),
                self._blank_out(*comment.span()),
            )
        for line in dict.fromkeys(
            line_at(self.masked, span.start)[0] for span, *_ in self._recent[:3]
        ):
            yield from self._indented_block(line)
            yield from self._match_as_value(line)
            for start, end, message, new, help_, safe in find_habits(
                SYNTAX, self._text, self.masked, line
            ):
                if new is None and start <= self.at and end >= self._last.end:
                    yield Guess("RWF0005", message, Span(start, end), help=help_, safe=safe)
                elif new is not None and start <= self._span.end and new != self._text[start:end]:
                    span = minimal_edit(start, self._text[start:end], new).span
                    gap = _PLACEHOLDERS["INT" if "retry" in new else "NAME"]
                    edits = _edit(
                        start,
                        end,
                        new.replace("…", gap) if "…" not in self._text[start:end] else new,
                    )
                    yield Guess(
                        "RWF0005",
                        message,
                        span,
                        edits,
                        "",
                        help_,
                        None,
                        safe,
                        True,
                        PLACEHOLDER not in edits[0].text,
                    )
        yield from self._guess_misplaced()

    def _indented_block(self, line: int) -> Iterator[Guess]:
        """Yield repairs for an indented block that starts with a colon, a keyword or nothing instead of a brace."""
        code = self.masked[line : line_at(self.masked, line)[1]]
        if len(code) > LINE_MAX:
            return
        opener = re.search(r":$| +(?i:then|do|begin)\b|:(?= [^:]*$)|(?<![{,(])$", code)
        if not _BLOCK_HEADER.match(code) or opener is None:
            return
        start, end, last = (
            line + opener.start(),
            line + opener.end(),
            self._end_of_indented_block(line),
        )
        if end < last == line + len(code):
            edits = _edit(start, end, " {") + _edit(last, last, " }")
            yield Guess(
                "RWF0005",
                "a block needs braces",
                Span(start, end),
                edits,
                is_confident=True,
                is_complete=True,
            )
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
            word = re.compile(r"(\s*(?i:end(?: ?(?:if|for|while))?|fi|done)\b(?! *=))?").match(
                self.masked, last
            )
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
        head = re.compile(r"(return |give |\w+ = )match .*\{$", re.MULTILINE).match(
            self.masked, line
        )
        if head is None:
            return
        cases = re.compile(r"^ *case .*?\{\s*+(?!fail |return )(?=[^}])", re.MULTILINE)
        edits = _edit(*head.span(1), "")
        for case in cases.finditer(self.masked, head.end(), self._end_of_indented_block(line)):
            edits += _edit(case.end(), case.end(), head[1])
        message = f"`match` is a statement, not an expression: move `{head[1]}...` into each case"
        yield Guess(
            "RWF0005", message, Span(*head.span(1)), edits, is_confident=True, is_complete=True
        )

    def _guess_misplaced(self) -> Iterator[Guess]:
        """Yield guesses for a keyword that is assigned to, or used where its construct is not allowed."""
        for span, word, _, accepted in self._recent[:2]:
            rest = self.masked[span.end : span.end + 80]
            if (
                word in keywords() - RESERVED
                and self._starts_line(span.start)
                and re.match(r" *=(?!=)", rest)
            ):
                message, help_ = (
                    f"`{word}` is a keyword",
                    f"use a more specific name, or `{word}_`",
                )
                yield Guess("RWF0110", message, span, label="cannot be assigned to", help=help_)
            if word in accepted or accepted.isdisjoint(("}", "workflow")):
                continue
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
            if (
                word in ITEMS
                and "let" in accepted
                and self._starts_line(span.start)
                and self._indent(span.start)
            ):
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
            keyword = (
                word.isidentifier()
                and word not in keywords()
                and closest_match(word, accepted & keywords())
            )
            if keyword:
                message, label = (
                    f"unknown keyword `{word}`",
                    f"did you mean `{keyword}`?",
                )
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
            if (
                word == self._text[previous.start : previous.end]
                and word not in ")]}"
                and not self._starts_line(span.start)
                and (previous.end < span.start or word in ",:")
            ):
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
        for span, _, previous, accepted in self._recent[:3]:
            if (
                self._starts_line(span.start)
                or span == self._span
                or self._text[slice(*span)] in (*CLAUSES, "{")
            ):
                yield from self._guess_unfinished(span, previous, accepted)
        for span, word, previous, accepted in self._recent:
            yield from self._guess_insertions(span, previous, accepted)
            yield from self._guess_replacements(span, word, accepted)

    def _unterminated_string(self) -> Iterator[Guess]:
        start, end = line_at(self.masked, self.at)
        line = self._text[start:end]
        if line.replace(r"\"", "").count('"') % 2 and len(line) < 300:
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
        surplus = self.masked.count("{") - self.masked.count("}")
        opened: list[tuple[int, int]] = []
        end = indent = 0
        for current in (
            [*(Span(token.start, token.end) for token in self._tokens[1:]), self._span]
            if surplus
            else ()
        ):
            char, is_first = (
                self.masked[current.start : current.start + 1],
                "\n" in self.masked[end : current.start],
            )
            indent = self._indent(current.start) if is_first else indent
            start, outer = opened[-1] if opened else (0, -1)
            if surplus > 0 and is_first and indent + (char == "}") <= outer:
                yield self._closed(start, end)
            if char == "{":
                opened.append((current.start, indent))
            elif char == "}":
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
        message, span, close = (
            f"this `{symbol}` is never closed",
            Span(opening, opening + 1),
            _PAIRS[symbol],
        )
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
        opening, word = self._open[-1], self._recent[0][1]
        close = _PAIRS[self.masked[opening]]
        is_short = self.masked.count(self.masked[opening]) > self.masked.count(close)
        if is_short and word in _PAIRS.values() and word != close:
            message, other = (
                f"`{self.masked[opening]}` must be closed by `{close}`",
                Label(Span(opening, opening + 1), "opened here"),
            )
            yield Guess(
                "RWF0004",
                message,
                self._span,
                _edit(*self._span, close),
                other=other,
                is_confident=True,
                is_complete=True,
            )
        if is_short:
            for token in self._tokens[:-30:-1]:
                if token.start >= opening:
                    yield self._closed(opening, token.end)

    def _guess_unfinished(self, span: Span, previous: Token, accepted: set[str]) -> Iterator[Guess]:
        """Yield guesses for a missing name, type or value that the author must supply."""
        last, at = self._text[previous.start : previous.end], Span(previous.start, previous.end)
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
            if (
                symbol.strip() in accepted
                and len(accepted) < 6
                and "(" not in accepted
                and (symbol == ":" or not self._starts_line(previous.start))
            ):
                message = f"`{symbol.strip()}` and {what} are missing"
                yield Guess(
                    "RWF0001",
                    message,
                    at,
                    _edit(at.end, at.end, f"{symbol} {PLACEHOLDER}"),
                    is_confident=True,
                )
        for kind in [terminal for terminal in _PLACEHOLDERS if terminal in accepted][:1]:
            what = {".": "the name of a field", ":": "a type", "->": "a type", "<": "a type"}.get(
                last, DESCRIPTIONS[kind]
            )
            message = f"{'a value' if 'DURATION' in accepted else what} is missing after `{last}`"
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
            if new.isalpha() and self._starts_line(span.start):
                at, text = span.start, f"{new} "
            else:
                is_spaced = new.isalpha() or new in ("=", "==", "->", "{", "}")
                at, text = (
                    previous.end,
                    (" " if is_spaced else "")
                    + new
                    + (" " if is_spaced and previous.end == span.start else ""),
                )
            is_confident = span == self._span and (len(accepted) < 5 or new == ",")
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
        if not word or "\n" in word or not word.isascii():
            return
        message = f"unmatched `{word}`" if word in ")]}" else f"`{word:.30}` is not allowed here"
        is_value = word[0].isalnum() or word[0] == '"'
        blank = self._text[span.end : span.end + 1] == " " and self._text[span.start - 1].isspace()
        yield Guess(
            "RWF0001",
            message,
            span,
            _edit(
                span.start,
                span.end + blank,
                " "
                if self._text[span.start - 1 : span.end + 1].replace(word, "").isalnum()
                else "",
            ),
            _expected(accepted),
            is_complete=not is_value,
            is_unlikely=is_value and word not in keywords() and span != self._span,
        )
        for new in (choices := _choices(accepted)):
            is_alike = similarity(word, new) > 0.6 or {word, new} <= {
                ",",
                ":",
                "=",
                ".",
                "->",
                "=>",
                "..",
                "...",
                "-",
                "|",
            }
            is_unlikely = not (is_alike or (len(choices) < 5 and word.isalpha() == new.isalpha()))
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
        if (
            self._starts_line(self.at)
            and accepted != {"="}
            and not accepted & {"}", "$END"}
            and (not word or STATEMENT_START.match(self._text, self.at))
        ):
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
        if accepted == {"="} and "let" in self._recent[1][3]:
            span, word, _, accepted = self._recent[
                1
            ]  # The previous word was parsed as an assignment target.
        return Guess(
            "RWF0001",
            f"unexpected `{word:.30}`" if word else "unexpected end of file",
            span,
            label=_expected(accepted),
        )

    def _blank_out(self, start: int, end: int) -> tuple[Edit, ...]:
        return _edit(start, end, re.sub(".", " ", self._text[start:end]))

    def cuts(self) -> Iterator[tuple[Edit, ...]]:
        """Yield edits that blank out the statement, then each enclosing statement, up to the definition."""
        for anchor in dict.fromkeys([self.at, self._last.start]):
            start, deepest = anchor, self._indent(anchor) + 1
            while deepest and start >= 0:
                start, end = line_at(self.masked, start)
                if (
                    start < end
                    and self._indent(start) < deepest
                    and self.masked[start] not in ")]}{"
                ):
                    deepest, end = self._indent(start), self._end_of_indented_block(start)
                    more = re.compile(
                        rf"\s*\n[ \t]{{{deepest}}}(?=[)\]{{}}]|else\b|catch\b|finally\b)"
                    )
                    while found := more.match(self.masked, end):
                        end = self._end_of_indented_block(found.end())
                    yield self._blank_out(start, end)
                start = self.masked.rfind("\n", 0, start)


def _choices(accepted: set[str]) -> list[str]:
    """Return the symbols and keywords to try. Where a field may start, keywords are names and are skipped."""
    words = (
        []
        if {"let", "workflow"} <= accepted
        else sorted(accepted & keywords() - {"true", "false", "none"})
    )
    return [terminal for terminal in _SYMBOLS if terminal.replace("()", "(") in accepted] + sorted(
        words, key=lambda word: word != "let"
    )


def _expected(accepted: set[str]) -> str:
    """Summarize the accepted tokens as a label, such as "expected a value"."""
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
    if (
        "+" in accepted
    ):  # Any operator may follow a complete value, so list only the tokens that end it.
        accepted = accepted & {"{", "}", ")", "]", ",", "else", "then", "in"}
    names = sorted(
        {
            DESCRIPTIONS.get(terminal, f"`{terminal}`")
            for terminal in accepted - {"UNAME" if "NAME" in accepted else "", "EDITION"}
        }
    )
    return f"expected {' or '.join(names[:5])}" if names else "nothing is allowed here"
