"""Which classes are known here, and by what: tables only.

Nothing is imported for them. Most applications have few of these libraries, and a node has to start fast.
"""

from __future__ import annotations

import functools
from datetime import datetime, timedelta
from decimal import Decimal
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar

from raftoral.values import Money

if TYPE_CHECKING:
    from collections.abc import Callable

T = TypeVar("T")

AS_STORED: Final = frozenset({type(None), bool, int, str, bytes})
"""Kinds whose values come back from where they are stored as the same ones."""

EXACT: Final = (Decimal, Money, timedelta, datetime)
"""Kinds that have a form of their own in `raftoral.codec`."""

ATOMS: Final = frozenset({*AS_STORED, float, *EXACT})
"""Kinds that `raftoral.codec` takes as they are."""

BARE: Final = frozenset({list, tuple, set, frozenset, dict})
"""Types that do not say what they hold."""

_TEXTS: Final = frozenset(
    {
        "datetime.date",
        "datetime.time",
        "uuid.UUID",
        "pathlib.PurePath",
        "pathlib._local.PurePath",
        "ipaddress._IPAddressBase",
        "zoneinfo.ZoneInfo",
        "fractions.Fraction",
        "pydantic.networks._BaseUrl",
        "pydantic.networks._BaseMultiHostUrl",
    }
)
"""Classes whose objects are made again from their text, by name."""


@functools.cache
def is_text(kind: Any) -> bool:
    """Return whether objects of a class are stored as their text, and made again from it."""
    bases = getattr(kind, "__mro__", ())
    if datetime in bases:
        return False  # It is a date for Python, and has a form of its own here.
    return any(f"{base.__module__}.{base.__qualname__}" in _TEXTS for base in bases)


class Custom(NamedTuple):
    """How objects of a class are stored: as a value of which type, and the way there and back."""

    stored: Any
    write: Callable[[Any], object]
    read: Callable[[Any], Any]


CUSTOMS: Final[dict[type, Custom]] = {}


def registered(kind: Any) -> Any:
    """Return the class itself or the base of it that was registered; None if there is none."""
    bases = getattr(kind, "__mro__", ()) if CUSTOMS else ()
    return next((base for base in bases if base in CUSTOMS), None)


def custom_of(kind: Any) -> Custom | None:
    """Return how a class is stored that was registered, or a base of it."""
    return CUSTOMS.get(registered(kind)) if CUSTOMS else None


_CACHES: Final[list[Any]] = []


def cached(function: Callable[[Any], T]) -> Callable[[Any], T]:
    """Return a function of a type that keeps its results until `register` changes how a class is stored."""
    _CACHES.append(keeping := functools.lru_cache(maxsize=16_384, typed=True)(function))
    return keeping


def register(kind: type, custom: Custom) -> None:
    """Set how objects of a class are stored."""
    CUSTOMS[kind] = custom
    for each in _CACHES:
        each.cache_clear()
