"""The root of all effects, and what their arguments have in common.

Nothing here acts: an effect is a description, the interpreter compares it with the history or hands
it to the owner of the run. `Effect[T]` iterates itself, so ``x = yield from Compute("x", f, 1)`` is
typed exactly by mypy and pyright, and ``x = yield Compute("x", f, 1)`` runs the same (typed `Any`).
"""

from __future__ import annotations

import types
import typing
from collections.abc import Generator
from datetime import timedelta
from operator import is_
from typing import Any, Final, Generic, TypeAlias, TypeVar

from raftoral.errors import UsageError
from raftoral.values import parse_span

T = TypeVar("T")
R = TypeVar("R")

Span: TypeAlias = timedelta | str
"""A duration: a `timedelta`, or a text such as ``"250ms"`` or ``"1h30m"``."""

KEY_LENGTH_MAX: Final = 200
IDEMPOTENCY_KEY_LENGTH_MAX: Final = 1_000


def as_span(value: Span) -> timedelta:
    """Return ``value`` as a `timedelta`; `UsageError` for a text that names none."""
    if isinstance(value, timedelta):
        return value
    if not isinstance(value, str):
        raise UsageError(f"a duration is a timedelta or a text such as '10s', not {value!r:.60}")
    try:
        return parse_span(value)
    except ValueError as error:
        raise UsageError(str(error)) from None


def is_key(key: str) -> bool:
    """Return whether a text may stand in a path: not empty, no ``/``, at most 200 characters."""
    return 0 < len(key) <= KEY_LENGTH_MAX and "/" not in key and key.isprintable()


ORIGINAL: Final = "__raftoral_original__"
"""The attribute that leads from what stands in workflow code for a function or a class to that itself."""


def declared(kind: Any) -> Any:
    """Return the type that workflow code names: ``list[Path]``, where `Path` can only be named."""
    kind = getattr(kind, ORIGINAL, kind)
    parts = typing.get_args(kind)
    real = tuple(declared(part) for part in parts)
    if all(map(is_, parts, real)):
        return kind
    outer = typing.get_origin(kind)
    return (typing.Union if outer is types.UnionType else outer)[real]


def check_key(key: str, what: str = "a step") -> str:
    """Return ``key`` if `is_key` allows it; else raise `UsageError`."""
    if not is_key(key):
        raise UsageError(
            f"{key!r:.60} cannot name {what}: use 1 to {KEY_LENGTH_MAX} printable characters, no '/'"
        )
    return key


def check_idempotency_key(key: object) -> str:
    """Return ``key`` if an activity can pass it on to another system; else raise `UsageError`."""
    if not (
        isinstance(key, str) and 0 < len(key) <= IDEMPOTENCY_KEY_LENGTH_MAX and key.isprintable()
    ):
        raise UsageError(
            f"an idempotency key is a text of 1 to {IDEMPOTENCY_KEY_LENGTH_MAX:,} printable characters"
        )
    return key


class Effect(Generic[T]):
    """One step that a workflow requests; ``T`` is the type of its result."""

    __slots__ = ()

    def __iter__(self) -> Generator[Effect[Any], Any, T]:
        """Yield this effect once and return its answer (for ``yield from``)."""
        answer: T = yield self
        return answer


Flow: TypeAlias = Generator[Effect[Any], Any, R]
"""The type of a workflow's body: ``def order(...) -> Flow[Receipt]``."""


Branch: TypeAlias = "Effect[R] | Flow[R]"
"""What may run beside others: one effect, or a generator of effects."""


def positive(limit: Span, what: str) -> timedelta:
    """Return ``limit`` as a `timedelta` longer than nothing; ``what`` is named in the refusal."""
    span = as_span(limit)
    if span <= timedelta(0):
        raise UsageError(f"{what} is longer than nothing")
    return span
