"""Formats the reasons why a node cannot replay a run.

If no node can replay a run, it *parks*: it stops, and an operator reads the reason that is stored with it. Two causes
are worded here:

- A *divergence*: the workflow's code yields other steps than its history records, as after an edit that swaps two
  calls.
- An exception. Even printing that runs application code, its `__str__`, which may loop. So it is formatted under the
  `guard`, which aborts slow code, before any log handler sees it.
"""

from __future__ import annotations

import shlex
from traceback import format_exception
from typing import TYPE_CHECKING, Final

from raftoral.replay.errors.failures import failure_of
from raftoral.runtime.execution.replays.guard import RUN, Guard
from raftoral.runtime.execution.replays.watchdog import StepTooLong
from raftoral.system.loggers import OwnLogger

if TYPE_CHECKING:
    from raftoral.errors import NonDeterminismError
    from raftoral.ids import RunId
    from raftoral.machines.records.runs import Run
    from raftoral.replay.checking.divergence import Divergence

log = OwnLogger("raftoral.executor")

_COMMANDS: Final = "to investigate: "


def describe_divergence(error: NonDeterminismError, divergence: Divergence | None = None) -> str:
    """Describe how this node's code diverges from a history, with the commands to investigate it."""
    run_id = error.run_id
    # Parked runs are grouped and counted by the start of their reason, so that must not name the run.
    lines = [str(error).removeprefix(f"run {run_id}").lstrip(":, ")]
    if divergence is not None:
        # A sentence on the step that differs, and one indented line for each difference.
        lines += [divergence.words, *(f"  {each}" for each in divergence.differences)]
    lines.append(
        f"{_COMMANDS}`raftoral history {shlex.quote(run_id)} --export run.rhx`, then `raftoral replay run.rhx`"
    )
    return "\n".join(lines)


def without_commands(reason: str) -> str:
    """Return a reason without the commands that `describe_divergence` has added, which name the run."""
    return reason.partition(f"\n{_COMMANDS}")[0]


def report_exception(run_id: RunId, error: BaseException) -> str:
    """Log an exception in a trial (a replay that changes nothing), and return it as the reason for no result."""
    # Call the exception's `__str__` first. If it loops, the abort then comes here, and not inside a log handler.
    name, message, _ = failure_of(error)
    log.error("run %s", run_id, exc_info=error)
    return f"the replay failed: {name!s}: {message!s}"


def log_and_describe(run: Run, error: BaseException, guard: Guard) -> str:
    """Log an exception of a live run, and return its name and message. Its `__str__` is application code."""

    def describe() -> str:
        # The log's handlers will do the same below, outside the guard. If it loops, find that out here.
        format_exception(error)
        name, message, _ = failure_of(error)
        return f"{name!s}: {message!s}"

    try:
        # The guard charges the time to this workflow version. `is_final` grants the full time limit, since there is no
        # second try.
        description = guard.run((RUN, run.name, run.version), describe, run, is_final=True)
    except StepTooLong:
        abort = guard.watchdog.describe_abort()
        return f"{type(error).__name__}, whose message computes for {abort}"
    log.error("run %s", run.id, exc_info=error)
    return description
