"""Logs which activities a stop is waiting for.

By default, a stopping node waits without a limit for an activity that is not safe to repeat, such as a charge. If that
activity hangs, the operator would see only a process that does not exit. So every ten seconds the log names the
activity, its run and its step, and says what killing the process would mean.
"""

from __future__ import annotations

import asyncio
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from raftoral.runtime.base.logs import escape_record
from raftoral.system.loggers import OwnLogger

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from raftoral.runtime.execution.activities.attempt import Attempt

# `escape_record` escapes unprintable characters in what is logged.
log = OwnLogger("raftoral.stopping", escape_record)

EVERY_S: Final = 10.0
NAMED_MAX: Final = 10


@contextmanager
def logging_awaited(awaited: Callable[[], list[Attempt]]) -> Iterator[None]:
    """Name the ``awaited`` attempts every `EVERY_S`, until the block ends."""
    loop = asyncio.get_running_loop()
    timer: asyncio.TimerHandle

    def report() -> None:
        nonlocal timer
        timer = loop.call_later(EVERY_S, report)
        names = [
            f"{each.effect.call.activity} (run {each.context.run_id}, step {each.context.path})"
            for each in awaited()
        ]
        if len(names) > NAMED_MAX:
            names[NAMED_MAX:] = [f"and {len(names) - NAMED_MAX:,} more"]
        if names:
            log.warning(
                "the stop is still waiting for %s. If that hangs, kill this process; the step then counts as "
                "interrupted",
                ", ".join(names),
            )

    timer = loop.call_later(EVERY_S, report)
    try:
        yield
    finally:
        timer.cancel()
