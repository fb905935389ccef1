"""Formats the reasons why a node cannot replay a run.

A *divergence* occurs when workflow code yields other steps than its history records. ``begin`` is the entry point
of that code, and ``watchdog`` limits how long it may compute.
"""

from __future__ import annotations

import logging
import shlex
from traceback import format_exception
from typing import TYPE_CHECKING

from raftoral.replay.compatibility import EXPLAINED_EVENTS_MAX
from raftoral.replay.divergence import explain
from raftoral.replay.failures import failure_of
from raftoral.replay.packing import UnreadableValue
from raftoral.runtime.execution.replays.guard import RUN, Guard
from raftoral.runtime.execution.replays.watchdog import StepTooLong

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftoral.errors import NonDeterminismError
    from raftoral.ids import RunId
    from raftoral.machines.records.runs import Run
    from raftoral.replay.divergence import Divergence
    from raftoral.replay.scheduler import Begin
    from raftoral.runtime.execution.replays.watchdog import Watchdog

log = logging.getLogger("raftoral.executor")


def describe_divergence(
    error: NonDeterminismError, begin: Begin, history: Sequence[bytes], watchdog: Watchdog
) -> str:
    """Describe how this node's code diverges from a history, with the commands to investigate it.

    Replays ``history`` again to find the steps that were inserted, removed, moved, renamed or changed. If the
    code behaves differently on each replay, only ``error`` is reported.
    """
    run_id, lines = error.run_id, [str(error)]
    if divergence := _explain(error, begin, history, watchdog):
        lines += [divergence.words, *(f"  {each}" for each in divergence.differences)]
    lines.append(
        f"to investigate: `raftoral history {shlex.quote(run_id)} --export run.rhx`, then `raftoral replay run.rhx`"
    )
    return "\n".join(lines)


def _explain(
    error: NonDeterminismError, begin: Begin, history: Sequence[bytes], watchdog: Watchdog
) -> Divergence | None:
    """Replay ``history`` to locate the divergence. Return None if it is too long, unreadable, or the replay fails."""
    if len(history) > EXPLAINED_EVENTS_MAX or isinstance(error, UnreadableValue):
        return None
    try:
        with watchdog:
            return explain(error.run_id, begin, history)
    except (
        BaseException
    ) as failure:  # Even a KeyboardInterrupt comes from the workflow's code here.
        log.debug("run %s: cannot explain its divergence", error.run_id, exc_info=failure)
        return None


def report_exception(run_id: RunId, error: BaseException) -> str:
    """Log an exception from a run's code or from loading that code, and return it as the reason for being stuck."""
    log.error("run %s", run_id, exc_info=error)
    name, message, _ = failure_of(error)
    return f"the replay failed: {name!s}: {message!s}"


def log_and_describe(run: Run, error: BaseException, guard: Guard) -> str:
    """Log an exception of a live run, and return its name and message. Its `__str__` is application code."""

    def describe() -> str:
        format_exception(error)  # As the log's handlers will, which must not be aborted.
        name, message, _ = failure_of(error)
        return f"{name!s}: {message!s}"

    try:
        description = guard.run((RUN, run.name, run.version), describe, run, is_final=True)
    except StepTooLong:
        abort = guard.watchdog.describe_abort()
        return f"{type(error).__name__}, whose message computes for {abort}"
    log.error("run %s", run.id, exc_info=error)
    return description
