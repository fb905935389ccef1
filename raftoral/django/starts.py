"""Starts a run when the current transaction commits, and records starts in tests."""

from __future__ import annotations

from contextlib import contextmanager
from copy import deepcopy
from typing import TYPE_CHECKING, Any

from django.db import transaction

from raftoral.django import recording
from raftoral.django.recording import Recording, Start

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftoral.replay.effects import Workflow

__all__ = ["Start", "record_starts", "start_on_commit"]


def start_on_commit(
    workflow: str | Workflow[Any, Any],
    input: Any = None,
    *,
    id: str | None = None,
    using: str | None = None,
) -> str:
    """Start a run when the current transaction on the database ``using`` commits, and return its id.

    ``input`` is the same as for `Node.start_run`. It is validated and copied now, so an invalid input raises
    inside the transaction. Outside a transaction, the run starts immediately. A crash right after the commit
    loses the start, so derive ``id`` from a primary key to make it safe to repeat.
    """
    start = recording.validate_start(workflow, input, id)
    if (recorded := recording.current_recording()) is not None:
        _record(recorded, start, using)
        return start.id
    input_copy = deepcopy(input)

    def start_run() -> None:
        from raftoral.django.nodes import node

        node.start_run(workflow, input_copy, id=start.id)

    transaction.on_commit(start_run, using)
    return start.id


def _record(recorded: Recording, start: Start, using: str | None) -> None:
    """Record a start, with a function that later reports whether its transaction was rolled back."""
    connection, committed = transaction.get_connection(using), False

    def commit() -> None:
        nonlocal committed
        committed = True

    def is_rolled_back() -> bool:
        # A rollback removes `commit` from Django's pending hooks, whose second item is the function. A `TestCase`
        # never commits, so a hook that is still pending counts as a start.
        return not committed and all(hook[1] is not commit for hook in connection.run_on_commit)

    transaction.on_commit(commit, using)
    recorded.starts.append(start)
    recorded.pending_commit.append((start, is_rolled_back))


@contextmanager
def record_starts() -> Iterator[list[Start]]:
    """Record the starts of runs in a list instead of sending them to a node. For tests.

    This covers `start_on_commit`, `node.start` and `node.start_run`. At the end of the block, starts whose
    transaction was rolled back are removed.
    """
    recorded = Recording()
    recording.active.append(recorded)
    try:
        yield recorded.starts
    finally:
        recording.active.pop()
        rolled_back = {
            id(start) for start, is_rolled_back in recorded.pending_commit if is_rolled_back()
        }
        recorded.starts[:] = [start for start in recorded.starts if id(start) not in rolled_back]
