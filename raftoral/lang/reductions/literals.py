"""Parses and validates the literals of the `.rwf` language: numbers, timestamps and strings.

The grammar matches ``"order {order.id}"`` as one token. This module resolves any escapes in it, and parses the
*interpolation* in braces as an expression.

It also finds the errors that the grammar cannot, such as a number that is too large. ``report`` records one, with its
code, message, place and a label for that place. A harmless value is then substituted, so that parsing can continue.
"""

from __future__ import annotations

import re
import unicodedata
from decimal import Decimal
from typing import TYPE_CHECKING, Final

from raftoral.lang import ast
from raftoral.lang.ast import Ident
from raftoral.lang.boundary import parse_timestamp
from raftoral.lang.reductions.tokens import at, reading, report
from raftoral.lang.source import Span
from raftoral.values import EXACT, INT_MAX, instant_of

if TYPE_CHECKING:
    from datetime import datetime

    from lark import Token

_ESCAPES: Final = {"n": "\n", "t": "\t", '"': '"', "\\": "\\", "{": "{", "}": "}"}
# What is not plain text in a string. The groups are an escape, the code of an interpolation, and a lone brace.
_SPECIAL = re.compile(r"\\(u\{[0-9A-Fa-f]{1,6}\}|.)|\{([^{}]*)\}|([{}])", re.DOTALL)
# A name with any fields, such as `order.id`. Most interpolations are of this form, and need no parser.
_SIMPLE_INTERPOLATION = re.compile(r"[A-Za-z_][A-Za-z0-9_]*(?:\.[a-z_][A-Za-z0-9_]*)*\Z")
_ZONE: Final = re.compile(r"[Zz+-]")
_BELOW_MILLISECONDS: Final = re.compile(r"\.[0-9]{3}0*[1-9]")
# Keywords that look like such a name, but which only the parser handles correctly.
_NOT_VALUES: Final = frozenset({"true", "false", "none", "not", "if", "decode"})


def integer_value(token: Token) -> int:
    """Return the value of an integer literal. Reports one that is too large and returns 0."""
    text = token.value.replace("_", "")
    # A 64-bit int has at most 19 digits. Test that first, since `int` refuses thousands of digits.
    if len(text) > 19 or int(text) > INT_MAX:
        report("RWF0008", "this integer does not fit in 64 bits", at(token), "too large")
        return 0
    return int(text)


def decimal_value(text: str, span: Span) -> Decimal:
    """Return the value of a decimal literal. Reports one with too many digits and returns 0."""
    text = text.replace("_", "")
    if len(text.replace(".", "").lstrip("0")) > EXACT.prec:
        report("RWF0008", f"a decimal can have at most {EXACT.prec} digits", span, "too long")
        return Decimal(0)
    return Decimal(text)


def timestamp_value(token: Token) -> datetime:
    """Return the value of a timestamp literal. Reports an invalid one and returns the start of 1970."""
    text, where = str(token.value), at(token)
    # Search after the date, whose dashes are no offset.
    if not _ZONE.search(text, len("2026-05-01T")):
        report(
            "RWF0008",
            "a timestamp must end with its zone",
            where,
            "write `Z` for UTC, or an offset with hours and minutes, such as `+02:00`",
        )
    elif not has_whole_millis(text):
        report("RWF0008", "a timestamp has whole milliseconds", where, "too many digits")
    elif (value := parse_timestamp(text)) is None:
        report("RWF0008", f"`{text}` is not a valid date and time", where, "out of range")
    else:
        return value
    return instant_of(0)


def has_whole_millis(timestamp: str) -> bool:
    """Return whether the text of a timestamp has no fraction of a millisecond, as a literal requires."""
    return not _BELOW_MILLISECONDS.search(timestamp)


def percent(token: Token) -> int:
    """Return the number before the `%`. Only four digits are read: that is enough for it to be refused as too large."""
    return int(token.value[:-1].lstrip("0")[:4] or "0")


def plain(span: Span, start: int, end: int) -> str:
    """Return a string that must not be interpolated, such as a title or a path, or "" if an error was reported."""
    found = text(span, start, end)
    if isinstance(found, ast.Literal):
        return str(found.value)
    report("RWF0001", "this string must be constant", span, "interpolation is not allowed")
    return ""


def text(span: Span, start: int, end: int) -> ast.Literal | ast.Text:
    """Parse the string contents between two source offsets, resolving escapes and interpolations.

    ``span`` covers the whole literal; ``start`` and ``end`` exclude its quotes.
    """
    # `reading` holds the source that is being parsed.
    raw = reading.get().text[start:end]
    if not raw.isascii() and not unicodedata.is_normalized("NFC", raw):
        message = "this string is not in Unicode normal form NFC"
        report("RWF0002", message, span, "it will not equal the same text in composed form")
    if "{" not in raw and "\\" not in raw and "}" not in raw:
        return ast.Literal(span, raw)
    parts: list[str | ast.Expr] = []
    done = 0
    for special in _SPECIAL.finditer(raw):
        parts.append(raw[done : special.start()])
        done = special.end()
        here = Span(start + special.start(), start + special.end())
        escape, inner, brace = special.groups()
        if escape is not None:
            parts.append(_escape(escape, here))
        elif brace is not None:
            report(
                "RWF0007",
                "unmatched brace in a string",
                here,
                "interpolate a value with `{` and `}`; write `\\{` for a literal brace",
            )
        elif not inner.strip():
            report(
                "RWF0007", "empty string interpolation", here, "write `\\{\\}` for literal braces"
            )
        else:
            parts.append(_interpolation(inner, here.start + 1, here.end - 1))
    parts.append(raw[done:])
    return _join_parts(span, parts)


def _join_parts(span: Span, parts: list[str | ast.Expr]) -> ast.Literal | ast.Text:
    """Merge adjacent text parts, and return a plain literal if there is no interpolation."""
    merged: list[str | ast.Expr] = []
    for part in parts:
        if isinstance(part, str) and merged and isinstance(merged[-1], str):
            merged[-1] += part
        elif part != "":
            merged.append(part)
    if not merged:
        return ast.Literal(span, "")
    if len(merged) == 1 and isinstance(merged[0], str):
        return ast.Literal(span, merged[0])
    return ast.Text(span, tuple(merged))


def _escape(escape: str, here: Span) -> str:
    if escape in _ESCAPES:
        return _ESCAPES[escape]
    if escape.startswith("u{"):
        number = int(escape[2:-1], 16)
        # Surrogates are no characters, and cannot be stored as UTF-8.
        if number <= 0x10FFFF and not 0xD800 <= number <= 0xDFFF:
            return chr(number)
    known = 'valid escapes are \\n \\t \\" \\\\ \\{ \\} \\u{..}'
    report("RWF0007", f"unknown escape `\\{escape}`", here, known)
    return ""


def _interpolation(inner: str, start: int, end: int) -> ast.Expr:
    """Parse the expression ``inner``, which is between the source offsets ``start`` and ``end``."""
    if _SIMPLE_INTERPOLATION.match(inner) and inner not in _NOT_VALUES:
        return _path(inner, start)
    return reading.get().parse_interpolation(start, end)


def _path(inner: str, start: int) -> ast.Expr:
    """Parse ``a.b.c`` directly, without invoking the parser."""
    words = inner.split(".")
    end = start + len(words[0])
    value: ast.Expr = ast.Name(Span(start, end), words[0])
    if words[0][0].isupper():
        value = ast.TypeName(Span(start, end), words[0])
    for word in words[1:]:
        name = Ident(Span(end + 1, end + 1 + len(word)), word)
        end = name.span.end
        value = ast.Member(Span(start, end), value, name, optional=False)
    return value
