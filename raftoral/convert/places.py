"""What does not fit, and where in a value that is."""

from __future__ import annotations

from typing import Self

from raftoral.errors import InvalidInput


class Unfit(Exception):
    """A refusal on its way out of a value; each level adds its step to ``place``. It never leaves `convert`.

    ``field`` is the innermost field of a class that it passed, as ``Order.count``.
    """

    def __init__(self, reason: str, place: str = "") -> None:
        super().__init__(reason)
        self.reason = reason
        self.place = place
        self.field = ""

    def inside(self, step: str, field: str = "") -> Self:
        """Return this refusal as the value around it sees it."""
        self.place = step + self.place
        self.field = self.field or field
        return self

    def text(self, at: str) -> str:
        """Return place and reason; ``at`` is how the whole value is called."""
        place = (at + self.place).lstrip(".")
        if len(place) > 200:
            place = f"{place[:100]}...{place[-60:]}"
        return f"{place}: {self.reason}" if place else self.reason


class Unreadable(InvalidInput):
    """A value was stored, and the types that the code declares now cannot hold it."""

    def __init__(self, message: str) -> None:
        super().__init__(message)  # So that it is not taken for the error that its code names.


def step_to(key: object) -> str:
    """Return the step of a place that leads to a key of a map."""
    text = str(key)[:60]
    return f"[{text}]" if text.isdecimal() else f".{text}"
