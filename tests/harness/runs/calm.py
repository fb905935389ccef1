"""The calm after the actions: callers do only what `show` says that a run waits for, until nothing changes.

More help would hide hangs. Resuming a queued run, or completing a callback that has a limit, frees a run that the
node should have freed.
"""

from __future__ import annotations

import asyncio
from dataclasses import asdict

from raftoral.replay.history import CallbackOpened
from tests.harness.runs import actions, verdicts
from tests.harness.runs.checks import settings
from tests.harness.runs.checks.liveness import parked_for
from tests.harness.runs.flows import FLOW
from tests.harness.runs.story import ON_DEMAND

QUIET_S = 70
"""How long nothing may change before a run is stuck: more than the longest delay between attempts."""
CALM_MAX_S = 900
ON_DEMAND_MAX = 10
"""After so many generations, the run that other runs start counts as restarting forever."""
MESSAGES_MAX = 40
"""How many messages of one name a run gets during the calm, for each time that it may start."""


async def calm(player):
    """Help the runs until all have ended and the schedule has fired again, or until nothing changes."""
    record, now = player.record, player.stage.now
    record.calm_at = changed_at = now()
    if record.accepted(None, "set_queue"):
        for queue in player.queues.values():
            await player.node.set_queue(**asdict(queue))
    fired = await _resume_schedule(player) if "schedule" in player.story else None
    last, delay, tried = None, 1, set()
    while now() - changed_at < QUIET_S * 1000 and now() - record.calm_at < CALM_MAX_S * 1000:
        await asyncio.sleep(delay)
        if fired is not None and (schedule := await player.node.schedule("s")).fired > fired:
            await _remove_schedule(player, schedule)
            fired = None
            continue
        listed = [view.id for view in await player.views() if not view.ended]
        live = [view for run in listed if (view := await player.show(run))]
        states = [(view.id, view.generation, view.events, view.status) for view in live]
        if (states, len(player.services.calls)) != last:
            last, changed_at, delay = (states, len(player.services.calls)), now(), 1
        elif not live and fired is None:
            await actions.resubmit(player, {"fetch": True})
            break
        else:
            delay = min(2 * delay, 16)
        if any(view.holds for view in live) and len(record.requests) % 4 == 0:
            await player.look()
            live = [view for run in listed if (view := await player.show(run))]
        for view in live:
            await _help(player, view, tried)


async def _resume_schedule(player):
    """Let the schedule fire, and return how often it has."""
    node = player.node
    if not any(each.state == "active" for each in await node.definitions()):
        await node.set_version(FLOW, 1, "active")
    await node.resume_schedule("s")
    return (await node.schedule("s")).fired


async def _remove_schedule(player, schedule):
    if not player.declares:
        player.record.schedule, player.record.dropped_at = schedule, player.stage.now()
        await player.node.drop_schedule("s", revision=schedule.revision)
        return
    await player.node.pause_schedule("s")  # So that it starts no run after it is counted.
    await asyncio.sleep(1)
    player.record.schedule = await player.node.schedule("s")
    player.record.dropped_at, player.declares = player.stage.now(), False
    await player.restart()
    await settings.check_removal(player)
    player.record.calm_at = player.stage.now()


async def _help(player, view, tried):
    cause = parked_for(player.record, view)
    if (view.status == "paused" and not (view.queue or view.turn)) or cause == "lost owners":
        await actions.control(player, {"do": "resume"}, view.id)
    elif cause and (state := (view.id, view.generation, view.events)) not in tried:
        tried.add(state)
        await _repair(player, view, cause)
    elif view.status == "running" and await _restarts_forever(player, view):
        await actions.control(player, {"do": "terminate"}, view.id)
    elif view.status == "running":
        await _feed(player, view)
        await _resolve(player, view)


async def _resolve(player, view):
    """Resolve the held steps that no deadline ends. Two of three verdicts ask for another attempt."""
    limited = {each.path for each in view.standing if each.due}
    awaited = {each.name for each in view.standing if each.kind == "verdict"}
    for hold in view.holds:
        if hold.path in awaited or not (hold.ended or hold.path in limited):
            action = {
                "again": len(player.record.accepted(view.id, "resolve") + player.story["runs"]) % 3,
                "signed": True,
            }
            await verdicts.resolve(player, action, view, hold)


async def _restarts_forever(player, view):
    """Return whether the calm's own signals keep restarting a run, for a signal with start that it never reads."""
    record = player.record
    if view.id == ON_DEMAND:
        return view.generation > ON_DEMAND_MAX
    messages = record.accepted(view.id, "signal")
    messages += [each for each in record.with_start(view.id) if each.do == "submit"]
    sent = [each for each in messages if each.started <= record.calm_at]
    if view.generation <= len(sent) or not any(each.has_start for each in sent):
        return False
    histories = [await player.history(view.id, n) for n in range(view.generation)]
    restarts = sum(each.completed or not each.events for each in histories)
    return restarts > 2 * len(
        sent
    )  # Each of the story's signals arrives once, and is received once.


async def _repair(player, view, cause):
    """Move a run with a bug to the corrected version. Cancel it if that is refused, or if nothing can correct it."""
    if cause == "bug":
        await actions.deploy(player, {})
        if (await actions.migrate(player, {}, view.id)).outcome == "ok":
            return
    # Cleaning up needs code that replays the run. For a run that has none, `show` offers only `terminate`.
    await actions.control(player, {"do": "cancel" if view.owner else "terminate"}, view.id)


async def _feed(player, view):
    """Send the messages, and complete the callbacks, that a run waits for without a limit."""
    record = player.record
    for wait in view.standing:
        if wait.kind in ("signal", "update") and not wait.due and wait.name != "t":
            do = "submit" if wait.name == "l" else wait.kind
            sent, starts = record.accepted(view.id, do), 1 + len(record.with_start(view.id))
            if sum(each.started > record.calm_at for each in sent) < MESSAGES_MAX * starts:
                await getattr(actions, do)(player, {"name": wait.name}, view.id)
        elif wait.kind == "callback":
            opened = (await player.history(view.id)).of(CallbackOpened)
            limited = any(each.path == wait.path and (each.due or each.beat) for each in opened)
            tokens = [each for each in player.services.tokens if each[:2] == (view.id, wait.path)]
            if tokens and not limited:
                await actions.callback(player, {"do": "complete"}, view.id, tokens[-1])
