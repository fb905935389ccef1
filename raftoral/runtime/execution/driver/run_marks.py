"""Proposes the marks of `MarkRun`."""

from __future__ import annotations

from asyncio import Future
from typing import TYPE_CHECKING

from raftoral.errors import RaftoralError, Unavailable
from raftoral.machines.commands import MarkRun
from raftoral.replay.code_changes import is_failing

if TYPE_CHECKING:
    from raftoral.machines.base import Result
    from raftoral.machines.records.runs import Run
    from raftoral.replay.interpreter import Replay
    from raftoral.runtime.execution.driver.driver import CachedRun
    from raftoral.runtime.execution.driver.port import Port


async def make_continue(port: Port, run: Run) -> None:
    """Set `Run.must_continue`. Raises `Unavailable` if the run has changed its version or generation."""
    done: Future[Result | RaftoralError] = Future()
    command = MarkRun(run.id, run.generation, run.version, "must_continue", True)
    port.submit(command.encode(), lambda each: None if done.done() else done.set_result(each))
    if isinstance(response := await done, RaftoralError):
        raise response
    if response[0] != "ok":
        raise Unavailable(f"run {run.id} has just changed; try again")


def note_failing_start(port: Port, cached: CachedRun, replay: Replay) -> None:
    """Keep `Run.fails_at_start` true for a queued run, whose history shows nothing of its code."""
    run = cached.core.run
    if not (replay.is_editable and cached.core.is_owner) or replay.unfed or cached.is_marking:
        return

    def on_result(_response: object) -> None:
        cached.is_marking = False

    if (fails := is_failing(replay)) != run.fails_at_start and port.supports(MarkRun.tag):
        cached.is_marking = True
        command = MarkRun(run.id, run.generation, run.version, "fails_at_start", fails)
        port.submit(command.encode(), on_result)
