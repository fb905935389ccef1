"""Parts of messages: a count with its noun, and the known name that is nearest to a misspelt one."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable


def plural(number: int, noun: str) -> str:
    """Return ``1 run``, ``1,200 runs`` or ``2 crashes``."""
    if number == 1:
        return f"1 {noun}"
    return f"{number:,} {noun}es" if noun.endswith("sh") else f"{number:,} {noun}s"


def similar_names(
    word: str, known: Iterable[str], cutoff: float = 0.6, limit: int = 1
) -> list[str]:
    """Return the known names that are nearest to ``word``. ``cutoff`` is the least similarity, from 0 to 1."""
    from difflib import get_close_matches  # Lazy: importing this module need not load difflib.

    return get_close_matches(word, known, limit, cutoff)


def did_you_mean(word: str, known: Iterable[str], cutoff: float = 0.6, quote: str = "") -> str:
    """Return ``; did you mean NAME?``, or "" if no known name is similar."""
    names = similar_names(word, known, cutoff)
    return f"; did you mean {quote}{names[0]}{quote}?" if names else ""


def error_text(name: str) -> str:
    """Return an error's name for use in a sentence.

    ``Timeout`` stays as it is. A name that looks like no class would read as an ordinary word, so it is quoted: ``the
    error "negative"``.
    """
    return name if name.isidentifier() and not name.islower() else f'the error "{name}"'
