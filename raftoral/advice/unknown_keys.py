"""Tells a misspelt field in a caller's data from a field that the receiver does not need."""

from __future__ import annotations

from functools import lru_cache
from typing import Final, NamedTuple

from raftoral.advice.wording import similar_names

SIMILARITY_MIN: Final = 0.75
"""Two swapped letters in a word of four reach this, and `updated_at` beside `created_at` does not."""


class UnknownKey(NamedTuple):
    """A key that its record lacks. It ``is_misspelt`` if it closely matches a field that the data omits."""

    text: str
    is_misspelt: bool


def describe_key(problem: str, key: object, omitted: tuple[str, ...]) -> UnknownKey:
    """Add to the ``problem`` which of the ``omitted`` fields a key may stand for."""
    if meant := _closest(str(key)[:60], omitted):
        return UnknownKey(f"{problem}; did you mean {meant}?", is_misspelt=True)
    return UnknownKey(problem, is_misspelt=False)


@lru_cache(maxsize=1024)  # Each item of a long list has the same keys.
def _closest(key: str, names: tuple[str, ...]) -> str:
    by_letters = {_letters(name): name for name in names}
    close = similar_names(_letters(key), by_letters, SIMILARITY_MIN)
    return by_letters[close[0]] if close else ""


def _letters(name: str) -> str:
    return name.casefold().replace("_", "").replace("-", "")
