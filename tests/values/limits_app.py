"""Workflows at and beyond the limits of a value."""

from typing import Any

from raftoral import (
    Checkpoint,
    Compute,
    Flow,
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


@durable
def result(shape: str, size: int) -> Flow[Any]:
    try:
        return len((yield from Compute("make", make, shape, size).best_effort()))
    except WorkflowFailed as error:
        return error.message


@durable
def length(value: Any) -> Flow[int]:
    return (yield from Checkpoint("length", len(value))).value


registry = Registry(workflows=[result, length], activities=[make])
