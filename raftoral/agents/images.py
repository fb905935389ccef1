"""Undoes the narrowing of `BinaryContent` to `BinaryImage`, which Pydantic AI applies when it reads JSON.

A tool returns a PNG as a `BinaryContent`. Its result is stored as JSON, and read back as the subclass `BinaryImage`.
The activity then returns the agent's messages. Those declare `BinaryContent`, so with the subclass in them they could
not be stored as the activity's result.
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
    # The context of the running activity, if any. Its `rules` say which release has started the workflow's run.
    context = attempt_context.get(None)
    # A run of release 0.4 or earlier keeps the subclass: it is part of the digests by which its responses are found.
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
