"""Adds bugs under ``finally`` to stories. Version 2 and the amended version 1 fix them."""

from __future__ import annotations

import copy
from itertools import count

from tests.harness.runs.story import trees, walk

CLOSINGS = ("", "", "cell", "nap", "group")
"""What a lease does in its ``finally`` before it closes."""
GROUPS = ("lease", "lease", "steps", "scope", "call", "try", "regret", "parallel", "each")
DISTURBANCES = ("crash", "restart", "amend", "resume", "look", "pause resume")


def without_bugs(tree):
    """Return a copy of a tree that logs a line in place of each bug."""
    tree = copy.deepcopy(tree)
    for each in walk(tree):
        each[0] = "log" if each[0] == "bug" else each[0]
    return tree


def _guarded_bug(random, numbers):
    """Return a lease that has a bug, and work before or after it."""
    parts = [["bug", f"bug{next(numbers)}", {}]]
    for _ in range(random.randint(0, 2)):
        step = ["book", f"book{next(numbers)}", {"takes": random.choice((0, 1))}]
        parts.insert(random.randint(0, len(parts)), step)
    options = {"takes": random.choice((0, 0, 1))}
    options |= {"closing": closing} if (closing := random.choice(CLOSINGS)) else {}
    return ["lease", f"lease{next(numbers)}", options, *parts]


def twin_story(random):
    """Return two runs that differ only in the bugs of the first. Nothing in the story decides how they end."""
    numbers = count(1)

    def tree(depth, *, may_fail):
        if random.random() > 0.8 - depth / 4:
            kind = random.choice(("bug", "work", "book", "cell", "nap", *["fail"] * may_fail))
            options = {"takes": random.choice((0, 1))} if kind in ("work", "book") else {}
            if kind == "bug" and random.random() < 0.7:
                return _guarded_bug(random, numbers)
            return [kind, f"{kind}{next(numbers)}", options]
        kind = random.choice(GROUPS)
        may_fail &= kind not in ("parallel", "each")  # Timing would decide what the others do.
        width = 1 if kind in ("call", "each") else 2
        parts = [tree(depth + 1, may_fail=may_fail) for _ in range(width)]
        return [kind, f"{kind}{next(numbers)}", {}, *parts]

    parts = [tree(0, may_fail=True), tree(1, may_fail=True)]
    parts.insert(random.randint(0, 2), _guarded_bug(random, numbers))
    buggy = ["generation", "g", {}, *parts]
    story = {"runs": [{"generations": [each]} for each in (buggy, without_bugs(buggy))]}
    story["actions"] = [
        {"do": do, "gap": random.choice((0, 0.5, 2, 4)), "at": "r0"}
        for each in random.choices(DISTURBANCES, k=random.randint(0, 3))
        for do in each.split()
    ]
    return story | ({"encrypted": True} if random.random() < 0.2 else {})


def add_bugs(story, random):
    """Put leases with a bug into a story that has any other features, and interrupt it. `reuse_id` must stay last."""
    numbers, actions = count(800), story["actions"]
    hosts = [tree for tree in trees(story) if tree[0] in ("generation", "steps", "lease", "scope")]
    for host in random.choices(hosts, k=random.randint(1, 2)):
        host.insert(random.randint(3, len(host)), _guarded_bug(random, numbers))
    for do in random.choices(("cancel", "cancel", "crash", "amend"), k=random.randint(0, 2)):
        action = {"do": do, "gap": random.choice((0, 1, 4)), "who": random.randrange(6)}
        actions.insert(random.randint(0, len(actions) - ("id_retention" in story)), action)
