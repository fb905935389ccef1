"""Workflows at and beyond the limits of a value and of a history. Release 0.7 runs them too."""

# ruff: noqa: D103

from typing import Any

from raftoral import (
    Checkpoint,
    Compute,
    Flow,
    LimitExceeded,
    ReceiveSignal,
    Registry,
    WorkflowFailed,
    activity,
    durable,
)

SHAPES = {
    "text": lambda size: "x" * size,
    "flat": lambda size: [0] * size,
    "nested": lambda size: [[0] * 100 for _ in range(size // 100)],
}


@activity("make", idempotent=True)
def make(shape: str, size: int) -> Any:
    return SHAPES[shape](size)


@activity("double", idempotent=True, remote=True)
def double(text: str) -> str:
    return text + text


@durable
def result(shape: str, size: int) -> Flow[Any]:
    try:
        return len((yield from Compute("make", make, shape, size)))
    except WorkflowFailed as error:
        return error.message


@durable
def length(value: Any) -> Flow[int]:
    return (yield from Checkpoint("length", len(value))).value


@durable
def away(size: int) -> Flow[Any]:
    try:
        return len((yield from Compute("double", "double", "x" * size)))
    except WorkflowFailed as error:
        return error.name


@durable
def careful() -> Flow[list[str]]:
    """Catch each limit, and store its message, which a replay must then repeat."""
    seen, large = [], "x" * 300_000
    for step in (Checkpoint("large", large), Compute("argument", make, large, 0)):
        try:
            yield from step
        except (LimitExceeded, WorkflowFailed) as error:
            seen.append(str(error))
    try:
        for number in range(40):
            yield from Compute(f"fill-{number}", make, "text", 250_000)
    except WorkflowFailed as error:
        seen.append(str(error))
    yield from Checkpoint("seen", seen)
    yield from ReceiveSignal("go", str)
    return seen


registry = Registry(workflows=[result, length, away, careful], activities=[make], lint=False)
activities = Registry(activities=[double])
