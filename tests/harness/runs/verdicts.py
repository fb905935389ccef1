"""An operator who looks a step up in its service, and gives a verdict that is true."""

from __future__ import annotations

import asyncio

from tests.harness.runs.reading import subject_of

LATE_S = 0.7


async def _true_verdict(player, view, path, *, again):
    """Return the arguments of `resolve`. ``again`` asks for another attempt, if that is safe."""
    history = await player.history(view.id)
    name, _, generation = subject_of(path).partition("@")
    first = int(generation or (history.events[0].generation if history.events else 0))
    calls = [
        call
        for call in player.services.calls
        if (call.run, call.path) == (view.id, name) and call.generation >= first
    ]
    done = [call for call in calls if call.has_worked and call.key == calls[-1].key]
    done = [
        call for call in done if call.returned or call.service != "close"
    ]  # See `Services.respond`.
    if again and not (done and done[-1].options.get("once")):
        return {"verdict": "again"}
    return {"verdict": "done", "result": done[-1].result} if done else {"verdict": "fail"}


def _is_taken_in_bulk(view, hold):
    """Return whether `bulk resolve --again` takes a step by default, without a look at its service."""
    is_repeatable = any(each.repeatable for each in view.attempts if each.path == hold.path)
    return not hold.ended and (is_repeatable or not hold.in_doubt)


async def resolve(player, action, view, hold):
    """Resolve a hold. The request may be sent ``twice``, and a second operator may send the same verdict ``late``."""
    again = action.get("again") and not hold.ended
    options = await _true_verdict(player, view, hold.path, again=again)
    if action.get("bulk") and _is_taken_in_bulk(view, hold):
        options = {"verdict": "again"}
    else:
        action = action | {"bulk": False}
    if "signed" in action:
        options |= {"by": "ann", "held_since": None if hold.ended else hold.since}
    name = f"verdict{len(player.record.requests)}"

    async def send(do, request, delay=0, **more):
        await asyncio.sleep(delay)
        given = options | more | {"request": request, "reason": request}
        call = player.node.resolve(view.id, hold.path, **given)
        fields = {"name": hold.path, "message_id": request, "before": view}
        return await player.ask(do, view.id, call, action=action | options, **fields)

    if (await send("resolve", name)).outcome == "ok":
        delay = LATE_S * (action.get("who", 0) % 2)
        if "twice" in action:
            await send("resolve_twice", name, delay)
        if "late" in action:
            await send("resolve_late", f"late {name}", delay, held_since=hold.since)


async def resolve_compensation(player, action, view, path):
    """Resolve a compensation that is still being attempted. It may yet succeed, so ``fail`` could become false."""
    options = await _true_verdict(player, view, path, again=False)
    if options["verdict"] == "done":
        name = f"verdict{len(player.record.requests)}"
        call = player.node.resolve(view.id, path, reason=name, **options)
        fields = {"name": path, "message_id": name, "before": view}
        await player.ask("resolve", view.id, call, action=action | options, **fields)
