"""Stories whose code declares its schedule and a rate for each key, and whose operators name single settings.

A story that is ``declared`` has its ``schedule`` in the registry. A ``release`` changes its ``catch_up`` or rolls that
back, and the calm removes it with another release. The queue ``spare`` has no calls, so any limits keep the other laws.
"""

from __future__ import annotations

import asyncio

from tests.harness.runs.actions import performs
from tests.harness.runs.checks import settings

KEY_RATES = (
    {"rate_per_key": 1, "per": "2s"},
    {"rate_per_key": 2, "per": "3s", "rate": 3},
    {"rate_per_key": 1, "per": "1s", "concurrency": 1, "fair": True},
    {"rate_per_key": 2, "per": "2s", "per_key": 1},
)
COUNTS = ("concurrency", "rate", "per_key", "rate_per_key")


def add_declarations(story, random, trees):
    """Give a story, which has these ``trees``, rates by key, a declared schedule, releases and partial writes."""
    for kind, _, options, *_ in trees:
        is_timed = {"deadline", "once", "part"} & {*options}
        if kind == "work" and not is_timed and random.random() < 0.5:
            options["queue"] = random.choice("kkl")
            story.setdefault("step_queue", {})
    for queue in ("step_queue", "run_queue", "child_queue"):
        if queue in story and (queue == "step_queue" or random.random() < 0.5):
            story[queue] = dict(random.choice(KEY_RATES))
    actions, added = story.setdefault("actions", []), []
    for _ in range(random.randint(0, 3)):
        named = random.sample(COUNTS, random.randint(1, 3))
        added.append({"do": "edit_queue", **{each: random.choice((None, 1, 7)) for each in named}})
    if "retention" not in story and random.random() < 0.25:
        story.setdefault("schedule", {"overlap": random.choice(("skip", "buffer_one"))})
    # A release cannot store a schedule whose workflow has no active version.
    if "schedule" in story and all(each["do"] != "set_version" for each in actions):
        story["declared"] = True
        story["schedule"].pop("start", None)
        for _ in range(random.randint(1, 4)):
            crash = {"crash": True} if random.random() < 0.5 else {}
            added.append(random.choice(({"do": "release", **crash}, {"do": "edit_schedule"})))
    for action in added:
        actions.insert(
            random.randint(0, len(actions)), action | {"gap": random.choice((0, 0.5, 2))}
        )


@performs("edit_queue")
async def edit_queue(player, action):
    """Set each limit that the action names in a call of its own, all at once."""

    def edit(name):
        call = player.node.set_queue("spare", **{name: action[name]})
        return player.ask("edit_queue", "", call, name=name, payload=action[name])

    await asyncio.gather(*[edit(each) for each in COUNTS if each in action])
    await settings.check_limits(player)


@performs("release")
async def release(player, action):
    """Restart on code with the other ``catch_up``, perhaps by a ``crash``."""
    if player.declares:
        await settings.check_declaration(player, lambda: player.release(crash="crash" in action))


@performs("edit_schedule")
async def edit_schedule(player, _action):
    """Name only the ``catch_up`` of the schedule, as an operator."""
    if player.declares:
        before, node = await player.node.schedule("s"), player.node
        call = node.put_schedule(
            "s", before.spec.name, when=before.spec.when, catch_up="9s", edit=True
        )
        settings.check_edit(player, before, await player.ask("edit_schedule", "", call))
