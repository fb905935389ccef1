"""Tells operators of Django's tasks that are still in the outbox, which commands cannot see as runs.

Django enqueues a task by writing a row into the *outbox*, a table of the application's database. The task gets its run
only when a node has delivered that row. Until then, a command finds no run with its id, and the operator might take the
task for lost.
"""

from __future__ import annotations

from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

import typer

from raftoral.errors import RaftoralError, UnknownRun

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftoral import Client


def note_backlog(http: Client, consequence: str) -> None:
    """Print how many tasks wait in the outbox, if any. ``consequence`` says what that means for this command."""
    # This is only a note, so a failure to count the tasks must not fail the command.
    with suppress(RaftoralError):
        if count := http.undelivered_tasks():
            tasks = "1 task is" if count == 1 else f"{count:,} tasks are"
            typer.echo(f"note: {tasks} still in the outbox; {consequence}", err=True)


@contextmanager
def backlog_noted_if_unknown(http: Client) -> Iterator[None]:
    """Call `note_backlog` if the block does not find its run."""
    try:
        yield
    except UnknownRun:
        note_backlog(http, "a task has no run until it is delivered, so try again shortly")
        raise
