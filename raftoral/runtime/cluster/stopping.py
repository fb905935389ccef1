"""How a node comes to its end without harm: activities may finish, runs go to other nodes.

Owns the order of it; nothing is closed here. The node stays a member and answers requests meanwhile. The rule
it keeps: as long as an attempt goes on here, this node owns its run, so that nobody else begins it.
"""

from __future__ import annotations

import asyncio
import logging
import math
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from raftoral.groups.host import Host
    from raftoral.ids import GroupId
    from raftoral.runtime.cluster.manager import Manager
    from raftoral.runtime.execution.attempts import Attempt
    from raftoral.runtime.execution.executor import Executor

log = logging.getLogger("raftoral.node")

LOOK_EVERY_S: Final = 0.02
HAND_OVER_WITHIN_S: Final = 0.5
"""How long other nodes have to begin to lead what this one led."""
LINGER_S: Final = 1.0
"""How long interrupted attempts have to clean up when the stop need not wait for their end."""


async def wind_down(
    manager: Manager,
    host: Host,
    executors: Mapping[GroupId, Executor],
    interrupt: Callable[[Attempt], None],
    grace_s: float,
    linger_s: float = math.inf,
) -> None:
    """Begin no attempts, and give all runs away; return once nothing is under way here.

    Attempts have ``grace_s`` seconds to end, then each is interrupted. This waits ``linger_s`` more for those
    that go on nevertheless: a plain activity in its thread, and an async one that does not let its `CancelledError` pass.
    """
    manager.stops = True
    if count := len(_under_way(executors)):
        log.info("this node stops; %d activities have %g s to end", count, grace_s)
    await _until(lambda: _is_free(manager, executors), grace_s)
    late = _under_way(executors)
    for attempt in late:
        context = attempt.context
        log.warning(
            "run %s, step %s: %s did not end within %g s and is interrupted, since this node stops; the step "
            "will be attempted again",
            context.run_id,
            context.path,
            attempt.effect.call.activity,
            grace_s,
        )
        interrupt(attempt)
    await _until(lambda: _leads_nothing(host), HAND_OVER_WITHIN_S)
    if late:
        await _until(lambda: _is_free(manager, executors), linger_s)


async def _until(true: Callable[[], bool], seconds: float) -> None:
    """Look every few milliseconds until something holds, for so long at most."""
    loop = asyncio.get_running_loop()
    ends_at = loop.time() + seconds
    while not true():
        if loop.time() >= ends_at:
            break
        await asyncio.sleep(LOOK_EVERY_S)


def _under_way(executors: Mapping[GroupId, Executor]) -> list[Attempt]:
    return [attempt for executor in executors.values() for attempt in executor.under_way()]


def _is_free(manager: Manager, executors: Mapping[GroupId, Executor]) -> bool:
    """Take the next steps; return whether none is left."""
    manager.tick()
    for executor in executors.values():
        executor.stop()
        executor.tick()
    return all(executor.is_free() for executor in executors.values())


def _leads_nothing(host: Host) -> bool:
    """Have others lead what this node leads, so that no group has to notice that its leader is gone."""
    hands_over = False
    for number, group in host.groups.items():
        group.raw.may_lead = False
        hands_over |= host.step_aside(number)
    return not hands_over
