"""Stories of one race whose branches listen to different inlets, while callers write to all of them.

Such a story has a ``contest`` in place of runs:

``branches``
    Each waits at an ``inlet``: for a signal, an update, a topic's event, a callback or an approval. A ``busy`` one
    first takes a step of so many seconds, unless it is an approval. By its ``shape``, the wait may be ``hidden`` from
    the look-ahead, or in an ``inner race`` whose loser takes a second to stop.
``opens_after``, ``timer``
    The seconds of a step before the race, and of a sleep in it.
``lag``
    The seconds between the passes over the outbox.

Its actions ``send`` to the branch ``who``, perhaps through the ``outbox``; send an ``unrelated`` signal; take the
``database`` down; or pause, resume, crash or restart. `tests.harness.runs.checks.order` has the laws.
"""

from __future__ import annotations

INLETS = ("signal", "signal", "update", "event", "event", "callback", "callback", "approval")


def contest_story(random):
    """Return a story in which most messages follow each other closely."""
    branches = [
        {"inlet": random.choice(INLETS)}
        | ({"busy": random.choice((1, 3))} if random.random() < 0.3 else {})
        for _ in range(random.randint(2, 3))
    ]
    for branch in branches:
        if branch["inlet"] == "approval":
            branch.pop("busy", None)
    contest = {"branches": branches, "lag": random.choice((0.05, 0.25, 2))}
    if random.random() < 0.3:
        contest["opens_after"] = random.choice((1, 3))
    if random.random() < 0.3:
        contest["timer"] = random.choice((1, 2, 5))
    actions = [
        {"do": "send", "who": who} | ({"outbox": True} if random.random() < 0.4 else {})
        for who in random.sample(range(len(branches)), len(branches))
    ]
    for do in random.sample(
        ("unrelated", "database", "pause", "crash", "restart"), random.randrange(3)
    ):
        down = {} if do in ("unrelated", "pause") else {"down": random.choice((0, 1, 4))}
        actions.insert(random.randrange(len(actions)), {"do": do, **down})
    for action in actions:
        action["gap"] = random.choice((0, 0.004, 0.004, 0.03, 0.6))
    story = {"runs": [], "contest": contest, "actions": actions}
    story |= {"encrypted": True} if random.random() < 0.2 else {}
    for branch in branches:
        if branch["inlet"] != "approval" and random.random() < 0.3:
            is_signal = branch["inlet"] == "signal"
            branch["shape"] = random.choice(("inner race", "hidden" if is_signal else "inner race"))
    return story
