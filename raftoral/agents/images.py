"""Undoes the narrowing of `BinaryContent` to `BinaryImage`, which Pydantic AI applies when it reads JSON.

Messages declare `BinaryContent`, so a history that holds the subclass cannot be the result of an activity.
"""

from __future__ import annotations

from typing import Any, TypeVar

from pydantic_ai.messages import (
    BinaryContent,
    BinaryImage,
    ModelRequest,
    ToolReturn,
    UserPromptPart,
)

from raftoral.replay.activity.context import attempt_context
from raftoral.replay.rules import RELEASE_0_4

T = TypeVar("T")


def widened(restored: T) -> T:
    """Make each image in a value that was just read from JSON a `BinaryContent`, and return the value."""
    context = attempt_context.get(None)
    # The class is part of the digests by which the responses of an older run are found.
    if context is None or context.rules.number > RELEASE_0_4.number:
        _widen(restored)
    return restored


def _widen(value: Any) -> None:
    members: Any = ()
    match value:
        case BinaryImage():
            value.__class__ = BinaryContent  # type: ignore[assignment]
        case list() | tuple():
            members = value
        case dict():
            members = value.values()
        case ToolReturn():
            members = value.return_value, value.content
        case ModelRequest():
            members = value.parts
        case UserPromptPart():
            members = [value.content]
        case _:
            pass
    for member in members:
        _widen(member)
