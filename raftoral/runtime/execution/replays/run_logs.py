"""Writes the `Log` events of runs, and the warnings about them, to the node's log.

A workflow's code is replayed many times, but each of its log lines should appear once. So the `Log` that it yields
becomes an event of its history, and the node that executes the run, its *owner*, writes the line when that event
commits.

Warnings take the same way. The group's state machine notices, say, that a history is getting long. It runs on every
member, so it only reports that, and the owner writes it.

``cached`` is the run's state in this node's memory, if it has any.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from raftoral.replay.display.text import visible
from raftoral.replay.history import Logged, decode
from raftoral.system.loggers import OwnLogger

if TYPE_CHECKING:
    from raftoral.machines.events import Warned
    from raftoral.machines.records.runs import Run
    from raftoral.runtime.execution.driver.driver import CachedRun

log = OwnLogger("raftoral.executor")


def log_fields(run: Run) -> dict[str, str]:
    """Return the extra fields for a log record about a run."""
    return {"run": run.id, "workflow": run.name}


def write_log(run: Run, cached: CachedRun | None, data: bytes) -> None:
    """Write a committed `Log` event, with the file and line that yielded it if the run is cached."""
    line = decode(data)
    assert isinstance(line, Logged)
    replay = None if cached is None else cached.core.replay
    # The event has no source location. The run's replay has noted (file, line) in `logged_at`, under the step's name
    # (`path`).
    location = None if replay is None else replay.logged_at.pop(line.path, None)
    if log.isEnabledFor(logging.INFO):
        file, line_number = location or (run.name, 0)
        # `visible` escapes unprintable characters.
        args = run.id, "encrypted" if run.encrypted else visible(line.text)
        extra = {**log_fields(run), "step": line.path}
        log.log_at((file, line_number, run.name), logging.INFO, "run %s: %s", args, extra=extra)


def write_warning(warning: Warned, cached: CachedRun | None) -> None:
    """Write a warning of the group.

    A long history needs none if the run's code calls `HistoryIsLong`, and so is prepared to continue as new.
    """
    replay = None if cached is None else cached.core.replay
    if warning.is_about_length and replay is not None and replay.checks_length:
        return
    # Only the detail may quote the run's values. With encryption, the log filter `PrivateLogs` hides the last argument
    # of a message that ends with ": %s". So a message without a detail must not end like that.
    message = "run %s: %s: %s" if warning.detail else "run %s: %s%s"
    level = logging.ERROR if warning.is_error else logging.WARNING
    log.log(
        level, message, warning.run_id, warning.text, warning.detail, extra={"run": warning.run_id}
    )
