"""Delayed starts and time limits: adds them to any story, and records what the laws of `checks/times.py` need."""

from __future__ import annotations

import asyncio
from contextlib import contextmanager, suppress
from datetime import timedelta
from unittest.mock import patch

from raftoral import RaftoralError
from raftoral.machines import commands, execution
from tests.harness.runs.record import Request

POLL_S = 0.25


def add_times(story, random):
    """Give some runs a ``delay`` in seconds, perhaps as a ``date``, and some runs and the schedule a ``limit``."""
    for run in story["runs"]:
        if random.random() < 0.5:
            run |= {"delay": random.choice((0.5, 2, 5))}
            run |= {"date": True} if random.random() < 0.3 else {}
        if random.random() < 0.7:
            run["limit"] = random.choice((1, 2, 4, 8))
    if "schedule" in story and random.random() < 0.5:
        story["schedule"]["cancel_after"] = random.choice(("1s", "4s"))
    for do in random.sample(("pause", "resume", "retry", "crash"), random.randint(0, 2)):
        action = {"do": do, "gap": random.choice((0, 0.5, 3)), "who": random.randrange(3)}
        story["actions"].insert(random.randint(0, max(0, len(story["actions"]) - 1)), action)
    for number, run in enumerate(story["runs"]):
        calls = [step[1] for step in run["generations"][0][3:] if step[0] == "call"]
        if "limit" in run and calls and random.random() < 0.7:
            story["actions"][:0] = _pause_for_a_while(f"r{number}/0/{calls[0]}", run)


def _pause_for_a_while(child, parent):
    """Return the actions that pause a child soon after its start, until its parent's time limit is over."""
    return [
        {"do": "pause", "gap": parent.get("delay", 0) + 0.05, "at": child},
        {"do": "resume", "gap": parent["limit"] + 1, "at": child},
    ]


def has_limits(story):
    """Return whether a story has a time limit."""
    return "cancel_after" in story.get("schedule", ()) or any("limit" in r for r in story["runs"])


def start_options(player, number):
    """Return the options of the start of a run. A repeated start has the date of the first."""
    run, options = player.story["runs"][number], {}
    if "limit" in run:
        options["cancel_after"] = timedelta(seconds=run["limit"])
    if "delay" in run:
        due = player.stage.now() + int(run["delay"] * 1000)
        due = player.record.due_at.setdefault(f"r{number}", due)
        delay = timedelta(milliseconds=max(0, due - player.stage.now()))
        options |= {"start_at": player.now() + delay} if "date" in run else {"delay": delay}
    return options


@contextmanager
def recording_limits(record):
    """Record each cancellation by a time limit as a request, so that all laws treat it like a caller's."""
    ring, seen = execution._HANDLERS[commands.RingAlarm], set()

    def recording(context, command):
        result = ring(context, command)
        key = command.run_id, context.index, context.now  # Each member applies it.
        if result[1] == "overdue" and key not in seen:
            seen.add(key)
            request = Request("cancel", command.run_id, context.now, len(record.services.calls))
            request.action, request.ended, request.outcome = {"overdue": True}, context.now, "ok"
            record.requests.append(request)
        return result

    with patch.dict(execution._HANDLERS, {commands.RingAlarm: recording}):
        yield


async def observe(player):
    """Keep the live runs that lists show, with the time."""
    while True:
        with suppress(RaftoralError, TimeoutError):
            started, views = player.stage.now(), await player.views()
            live = {view.id: view for view in views if not view.ended}
            if player.stage.now() - started < POLL_S * 1000:
                player.record.observed.append((started, live))
            if not any(view.cancel_after_ms for view in live.values()):
                await asyncio.sleep(4 * POLL_S)
        await asyncio.sleep(POLL_S)
