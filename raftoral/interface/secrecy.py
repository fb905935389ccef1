"""Annotations that say which fields of a view a caller without the scope ``values`` may see.

An unmarked field is hidden, and a test rejects it. `raftoral.runtime.redaction` applies the marks.

A *view* is a dataclass that the API returns. ``values`` is the token permission for reading the data of runs.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import Annotated, TypeAlias, TypeVar

from raftoral.errors import RaftoralError, WorkflowFailed, from_fields

T = TypeVar("T")


class Mark(Enum):
    """The metadata of `Public` and `Secret`."""

    PUBLIC = auto()
    SECRET = auto()


class PublicKeys:
    """Marks a dict in which only the given keys are public: ``Annotated[dict[str, Any], PublicKeys("path")]``."""

    def __init__(self, *keys: str) -> None:
        self.keys = keys


Public: TypeAlias = Annotated[T, Mark.PUBLIC]
"""A name, path, state, count or timestamp. Nested views are redacted by their own marks."""

Secret: TypeAlias = Annotated[T, Mark.SECRET]
"""Anything that can hold a run's data: inputs, results, checkpoints, reasons, error messages, tracebacks."""


def without_values(error: RaftoralError, placeholder: str) -> RaftoralError:
    """Return an error with its class and explanation, and ``placeholder`` for whatever it quotes from a run."""
    # The message and the details of a workflow's failure come from the run, so only its name is kept.
    if isinstance(error, WorkflowFailed):
        return from_fields({"code": error.code, "name": error.name, "quoted": placeholder})
    # `quoted` is the part of the message that is marked as run data.
    if not error.quoted:
        return error
    fields = {"code": error.code, "message": error.explanation, "temporary": error.temporary}
    return from_fields(fields).quoting(placeholder)
