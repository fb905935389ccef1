"""Parses `.rwf` source into a syntax tree.

Lark's LALR parser calls a method of `reductions` for each rule that it completes, and these build the `ast` nodes. They
compute spans from tokens, because lark's own position tracking costs a third of the speed. If the source does not
parse, `recovery` scans it again to diagnose the error.
"""

from __future__ import annotations

import functools
import re
from typing import TYPE_CHECKING, Final, cast

from lark import Lark, TextSlice
from lark.exceptions import UnexpectedInput

from raftoral.lang import ast, grammar, tables
from raftoral.lang.reductions.definitions import Definitions
from raftoral.lang.reductions.tokens import Reading, reading
from raftoral.lang.source import Source, Span, code_only

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from raftoral.lang.diagnostics import Diagnostics
    from raftoral.lang.recovery.syntax import Explanation

TOKENS_MAX: Final = 30_000
BRACKETS_MAX: Final = 256
NAME_MAX: Final = 100
"""Names become parts of step paths, whose length is limited."""

_WORD = re.compile(r"\w+|[^\w\s]")
_LONG_NAME = re.compile(rf"\b[A-Za-z_]\w{{{NAME_MAX},}}")
_BRACKET = re.compile(r"[()\[\]{}]")
_BIDI_CONTROL = re.compile("[\u202a-\u202e\u2066-\u2069]")
"""Bidirectional control characters, which make source look different from what the parser reads."""

TEXT_BYTES_MAX: Final = 256 * 1024


def parse(source: Source, diagnostics: Diagnostics, *, explain: bool = True) -> ast.File | None:
    """Return the syntax tree, or None on a syntax error. The error may go unreported if ``explain`` is false."""
    tree = cast("ast.File | None", _parse_rule(source, diagnostics, "start"))
    # A source beyond the limits was not parsed at all, and its error is reported already.
    if tree is None and explain and check_limits(source, diagnostics):
        for diagnostic in diagnose_syntax(source).reports:
            diagnostics.add(diagnostic)
    return tree


def diagnose_syntax(
    source: Source,
    judge: Callable[[str], set[int] | None] | None = None,
    refuted: Collection[int] = (),
) -> Explanation:
    """Diagnose the syntax errors of a source that passed `check_limits`. A valid source yields no diagnostics.

    The diagnosis tries repairs, of which several may parse. ``judge`` helps to choose: it type-checks a repaired text,
    and returns the lines with errors, or None if it cannot check that text. ``refuted`` are the lines whose repair
    failed to type-check in an earlier call.
    """
    from raftoral.lang.recovery.syntax import Explanation  # lazy: valid source never needs it

    return Explanation(_parser(), source, judge, refuted)


def parse_expression(source: Source, diagnostics: Diagnostics) -> ast.Expr | None:
    """Parse a single expression. Returns None if an error was reported."""
    return cast("ast.Expr | None", _parse_rule(source, diagnostics, "single_expr"))


def _parse_rule(source: Source, diagnostics: Diagnostics, rule: str) -> object:
    """Parse a source from the grammar's start symbol ``rule``.

    Returns None on a syntax error. For a whole file, the caller diagnoses that error.
    """
    if not check_limits(source, diagnostics):
        return None
    controls = list(_BIDI_CONTROL.finditer(source.text))
    for control in controls:
        diagnostics.error(
            "RWF0002",
            f"invisible character U+{ord(control[0]):04X} changes the text direction",
            Span(control.start(), control.end()),
            "remove it, or write it as an escape such as `\\u{202e}`",
        )
    if controls:
        return None
    parser = _parser()

    def parse_interpolation(start: int, end: int) -> ast.Expr:
        """Parse the expression in the braces of a string. An invalid one is reported, and replaced with ""."""
        try:
            # A slice keeps the offsets of the whole text, so the nodes get the right spans.
            inside = TextSlice(source.text, start, end)
            return cast("ast.Expr", parser.parse(inside, start="single_expr"))
        except UnexpectedInput:
            help_ = (
                "interpolation has no format specifiers: use `{round(x, 2)}`; write `\\{` for a literal brace",
            )
            diagnostics.error(
                "RWF0007",
                "invalid expression in string interpolation",
                Span(start, end),
                help=help_,
            )
            return ast.Literal(Span(start, end), "")

    # The parser is shared, so its callbacks find the current source in a context variable.
    token = reading.set(Reading(source.text, diagnostics, parse_interpolation))
    try:
        return parser.parse(source.text, start=rule)
    except UnexpectedInput as error:
        if rule != "start":
            at = getattr(error, "pos_in_stream", None) or 0
            message = f"invalid or incomplete expression at `{source.text[at:]:.20}`"
            diagnostics.error("RWF0001", message, Span(at, at + 1))
        return None
    finally:
        reading.reset(token)


def check_limits(source: Source, diagnostics: Diagnostics) -> bool:
    """Return whether a source is within the size and nesting limits, and report an error if it is not."""
    text = source.text
    if len(text.encode("utf-8", "replace")) > TEXT_BYTES_MAX:
        message = f"the file is larger than {TEXT_BYTES_MAX // 1024} KiB"
        diagnostics.error("RWF0404", message, Span(0, 1), "split it into several files")
        return False
    masked = code_only(text)
    # An estimate of the tokens. Strings are blanked out in ``masked``, so their quotes and braces are counted instead.
    if len(_WORD.findall(masked)) + text.count("{") + text.count('"') > TOKENS_MAX:
        message = f"the file has more than {TOKENS_MAX:,} tokens"
        diagnostics.error("RWF0404", message, Span(0, 1), "split it into several files")
        return False
    long = _LONG_NAME.search(masked)
    if long is not None:
        message = f"this name has {len(long[0]):,} characters; the limit is {NAME_MAX}"
        diagnostics.error("RWF0404", message, Span(long.start(), long.start() + NAME_MAX))
        return False
    depth = 0
    for bracket in _BRACKET.finditer(masked):
        depth += 1 if bracket[0] in "([{" else -1
        if depth > BRACKETS_MAX:
            message = f"brackets are nested deeper than {BRACKETS_MAX} levels"
            at = Span(bracket.start(), bracket.end())
            diagnostics.error("RWF0403", message, at, "move a part into a `let`")
            return False
    return True


@functools.cache
def _parser() -> Lark:
    return grammar.build(Definitions(visit_tokens=False))


def saved_parsers() -> bytes:
    """Return the content of `grammar.TABLES_FILE`, for the build of the wheel."""
    return tables.save(grammar.grammar_text(), [Definitions(visit_tokens=False), None])
