"""Marks for the fields of views: which of them a caller without the scope ``values`` may see.

A field without a mark is hidden, and a test rejects it. `raftoral.runtime.redaction` applies the marks.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import Annotated, TypeAlias, TypeVar

T = TypeVar("T")


class Mark(Enum):
    """The metadata of `Public` and `Secret`."""

    PUBLIC = auto()
    SECRET = auto()


class PublicKeys:
    """Marks a dict of which only these keys are public: ``Annotated[dict[str, Any], PublicKeys("path")]``."""

    def __init__(self, *keys: str) -> None:
        self.keys = keys


Public: TypeAlias = Annotated[T, Mark.PUBLIC]
"""A name, path, state, count or time. Views inside it are redacted by their own marks."""

Secret: TypeAlias = Annotated[T, Mark.SECRET]
"""Anything that can hold a run's data: inputs, results, cells, reasons, error messages, tracebacks."""
