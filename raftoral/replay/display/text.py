"""Format workflow values for display, with amounts, durations and times in their usual notation.

The output is never parsed: histories store bytes, and programs use JSON.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Mapping
from dataclasses import fields, is_dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from enum import Enum
from typing import Final

from raftoral.values import Money, format_span

TEXT_MAX: Final = 20_000
"""How many characters of one value are kept."""

CLEANUP_WAITS: Final = "; its clean-up has not run"
CLEANUP_HAS_RUN: Final = "; its clean-up has already run"
"""The endings of the description of a bug in workflow code, if a `finally` or similar clean-up encloses that bug."""

_ADDRESS: Final = re.compile(r" at 0x[0-9a-fA-F]+")


def visible(text: str, keep: str = "") -> str:
    r"""Escape the non-printable characters of ``text``, except those in ``keep``, in the form ``\x1b``.

    Untrusted text, such as a reason or a message, must not be able to control the reader's terminal.
    """
    if text.isprintable():
        return text
    # `[1:-1]` removes the quotes.
    return "".join(c if c.isprintable() or c in keep else repr(c)[1:-1] for c in text)


def short(value: object, columns: int = 60) -> str:
    """Return `text_of` the value, truncated to ``columns`` characters."""
    # With a limit, a huge list is not formatted in full only to be cut. The limit needs room for the three dots.
    text = _format_safely(value, columns) if 3 <= columns <= TEXT_MAX else text_of(value)
    return text if len(text) <= columns else f"{text[: columns - 3]}..."


def text_of(value: object) -> str:
    """Format a workflow value for display, truncated after 20,000 characters. Never raises."""
    text = _format_safely(value, math.inf)
    return text if len(text) <= TEXT_MAX else f"{text[:TEXT_MAX]}... ({len(text):,} characters)"


def _format_safely(value: object, limit: float) -> str:
    try:
        return _format(value, frozenset(), limit)
    except Exception:
        # An application's class may raise in `repr`, or be nested too deeply.
        return f"<{type(value).__name__}>"


def _join(items: Iterable[str], limit: float) -> str:
    """Join items with commas, and consume no more of them once ``limit`` characters are exceeded."""
    text = []
    for item in items:
        text.append(item)
        if (limit := limit - len(item)) < 0:
            break
    return ", ".join(text)


def _format(value: object, seen: frozenset[int], limit: float) -> str:
    """Format one value, omitting items beyond ``limit`` characters. ``seen`` has the ids of enclosing containers."""
    match value:
        case Money() | Decimal():
            return str(value)
        case timedelta():
            return format_span(value)
        case datetime() if value.tzinfo is not None:
            text = value.astimezone(UTC).isoformat(timespec="milliseconds")
            return text.replace("+00:00", "Z").replace(".000Z", "Z")
        case Enum():
            return f"{type(value).__name__}.{value.name}"
        # Containers and dataclasses are formatted below, after the check for a cycle.
        case Mapping() | list() | tuple():
            pass
        case _ if is_dataclass(value) and not isinstance(value, type):
            pass
        case str() | bytes():
            return repr(value)
        case _:
            # Memory addresses differ between replays.
            return _ADDRESS.sub("", repr(value))
    if id(value) in seen:
        return "..."
    return _format_container(value, seen | {id(value)}, limit)


def _format_container(value: object, seen: frozenset[int], limit: float) -> str:
    match value:
        case Mapping():
            items = (
                f"{_format(key, seen, limit)}: {_format(item, seen, limit)}"
                for key, item in value.items()
            )
            return f"{{{_join(items, limit)}}}"
        case list() | tuple():
            opening, closing = "[]" if isinstance(value, list) else "()"
            return (
                f"{opening}{_join((_format(item, seen, limit) for item in value), limit)}{closing}"
            )
        case _:
            assert is_dataclass(value)
            shown = (
                f"{field.name}={_format(getattr(value, field.name, '?'), seen, limit)}"
                for field in fields(value)
                if field.repr
            )
            return f"{type(value).__name__}({', '.join(shown)})"
