"""Conversion errors that track the path to the invalid part of a value.

A conversion descends recursively into a value. The level that finds a string in place of an `int` does not know where
in the whole value it is. So it raises `ValueMismatch`, and each level that the error passes adds its own segment:
``.count``, then ``[2]``, then ``.items``. The caller finally gets an error about ``input.items[2].count``. For a valid
value, no path is ever built.
"""

from __future__ import annotations

from contextvars import ContextVar
from typing import Self

from raftoral.errors import InvalidInput

in_workflow_code: ContextVar[bool] = ContextVar("in_workflow_code", default=False)
"""Whether workflow code is running, for which the wording of an error must never change.

That code may catch the error and pass its text to a step. If a later release reworded the error, a replay would make
another call than the history has recorded.
"""


class ValueMismatch(Exception):
    """An invalid part of a value. Each enclosing level prepends its segment to the path ``place``.

    This exception never escapes `raftoral.convert`. ``field`` is the innermost class field on the path, such as
    ``Order.count``.
    """

    def __init__(self, reason: str, place: str = "") -> None:
        super().__init__(reason)
        self.reason = reason
        self.place = place
        self.field = ""

    def inside(self, step: str, field: str = "") -> Self:
        """Prepend the path segment ``step``, set ``field`` unless it is already set, and return ``self``."""
        self.place = step + self.place
        self.field = self.field or field
        return self

    def text(self, at: str) -> str:
        """Format the path and the reason. ``at`` is the name of the outermost value."""
        place = (at + self.place).lstrip(".")
        if len(place) > 200:
            place = f"{place[:100]}...{place[-60:]}"
        return f"{place}: {self.reason}" if place else self.reason


class Unreadable(InvalidInput):
    """A stored value is incompatible with the types that the code now declares."""

    def __init__(self, message: str) -> None:
        super().__init__(message)


def path_segment(key: object) -> str:
    """Return the path segment for a map key."""
    text = str(key)[:60]
    return f"[{text}]" if text.isdecimal() else f".{text}"
