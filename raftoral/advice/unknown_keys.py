"""Tells a misspelt field in a caller's data from a field that the receiver does not need.

A caller sends ``{"ammount": 5}`` to a class whose field ``amount`` has a default. Ignoring that key would silently use
the default. But an extra key such as ``trace_id`` is harmless. So an unknown key counts as misspelt only if it
resembles a field that the data omits.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Final, NamedTuple

from raftoral.advice.wording import similar_names

SIMILARITY_MIN: Final = 0.75
"""The least `difflib` ratio. Two swapped letters in a word of four reach it; `updated_at` and `created_at` do not."""


class UnknownKey(NamedTuple):
    """The message about a key that is no field. It ``is_misspelt`` if it resembles a field that the data omits."""

    text: str
    is_misspelt: bool


def describe_key(problem: str, key: object, omitted: tuple[str, ...]) -> UnknownKey:
    """Return the message ``problem``, with "did you mean" if ``key`` resembles one of the ``omitted`` fields."""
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
