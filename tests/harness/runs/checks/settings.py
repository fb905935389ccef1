"""Settings: a write changes only what it names, and a release changes what it declares."""

from __future__ import annotations

import asyncio
from dataclasses import replace

from tests.harness.runs.checks.agreement import STALE_S

RELEASE_S = 15
"""How long a release may take to be in force, with crashes."""


async def check_limits(player):
    """Each limit of the queue ``spare`` is the last that was acknowledged, or a later one whose outcome is unknown."""
    possible = {name: {None} for name in ("concurrency", "rate", "per_key", "rate_per_key")}
    for each in player.record.requests:
        if each.do == "edit_queue" and each.outcome != "refused":
            earlier = set() if each.outcome == "ok" else possible[each.name]
            possible[each.name] = {*earlier, each.payload}
    await asyncio.sleep(STALE_S)
    views = [each for each in await player.node.queues() if each.name == "spare"]
    for view in player.record.tally.judged(views):
        if any(getattr(view, name) not in values for name, values in possible.items()):
            player.report(
                "accounting/a write of a queue changes another limit", f"{view} {possible}"
            )


def check_edit(player, before, request):
    """An operator's edit of a schedule keeps the settings that it omits."""
    if request.outcome == "refused":
        player.report("accounting/an edit of a schedule is refused", request.value)
    is_judged = request.outcome == "ok" and player.record.tally.judges()
    if is_judged and request.value.spec != replace(before.spec, catch_up_ms=9_000):
        player.report("accounting/an edit of a schedule changes another setting", request.value)


async def check_declaration(player, release):
    """After a ``release``, the schedule has the declared settings, also if it was edited, and is paused as before."""
    before = await player.node.schedule("s")
    await release()
    expected = replace(before.spec, catch_up_ms=player.declared_catch_up_s * 1_000), before.paused
    player.record.tally.judges()
    for _ in range(RELEASE_S):
        view = await player.node.schedule("s")
        if (view.spec, view.paused) == expected:
            return
        await asyncio.sleep(1)
    player.report("accounting/a release does not change its schedule", f"{view} {expected}")


async def check_removal(player):
    """A schedule ends with the release that no longer declares it."""
    player.record.tally.judges()
    for _ in range(RELEASE_S):
        if not await player.node.schedules():
            return
        await asyncio.sleep(1)
    player.report("accounting/a removed schedule stays", await player.node.schedules())
