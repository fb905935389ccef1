"""Workflows for rules that random stories do not reach. `stories` stores this source with their histories."""

from raftoral import (
    CallWorkflow,
    Compute,
    ForEach,
    Saga,
    WorkflowFailed,
    activity,
    durable,
)


@activity("echo")
async def echo(value: list[int]) -> list[int]:
    """Return the argument."""
    return value


def _book_and_change():
    seats = yield from Compute("book", echo, [1]).undone_by(lambda got: Compute(None, echo, got))
    seats.append(2)
    raise WorkflowFailed("Full")


@durable
def changed_result():
    """Change a result before its compensation gets it."""
    yield from Saga(_book_and_change())


@durable
def limited():
    """Limit a group in code that may be edited."""
    yield from ForEach("each", [1, 2, 3], lambda n: Compute("echo", echo, [n])).limit(2)


@durable
def long_child_id(depth: int = 17):
    """Call descendants until their ids are too long."""
    if depth:
        yield from CallWorkflow("c" * 60, "long_child_id", depth - 1)


WORKFLOWS = [changed_result, limited, long_child_id]

RWF = [
    """workflow logging_loop version 1 () {
      for n in [1, 2] { log n }
      for n in [1, 2] { sleep 1ms }
    }""",
    """workflow large_copy version 1 () -> int {
      let row = range(1_000)
      try { return len([row for _n in range(300)] + [row]) } catch { return 0 }
    }""",
]
