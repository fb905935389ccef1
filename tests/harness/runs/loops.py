"""Stories whose runs check `HistoryIsLong` before each part, and are moved by `migrate --as-new`."""

from __future__ import annotations

from itertools import count

LEAVES = ("signal", "signal", "signal", "update", "nap", "nap", "work", "work", "until", "cell")
OTHERS = (
    "signal",
    "signal",
    "signal",
    "update",
    "update",
    "pause",
    "resume",
    "crash",
    "restart",
    "cancel",
)


def looping_story(random):
    """Return a small story that moves its runs to version 2 and back."""
    numbers = count(1)

    def tree(depth=0):
        kind = random.choice(LEAVES + ("race", "steps", "parallel", "call", "start") * (not depth))
        span = random.choice((0, 2, 6))
        options = {"nap": {"s": span}, "until": {"s": span}, "work": {"takes": span / 2}}.get(
            kind, {}
        )
        if kind == "signal" and span:
            options["timeout"] = span + 3
        width = (kind not in LEAVES) + (kind in ("race", "steps", "parallel"))
        return [kind, f"{kind}{next(numbers)}", options, *(tree(1) for _ in range(width))]

    runs = [
        {"generations": [["generation", "g", {"loops": True}, *(tree() for _ in range(5))]]}
        for _ in range(random.randint(1, 2))
    ]
    actions, version = [{"do": "deploy"}], 2
    for _ in range(random.randint(2, 6)):
        common = {"gap": random.choice((0, 0.5, 1, 3)), "who": random.randrange(3)}
        actions += [{"do": do, **common} for do in random.sample(OTHERS, random.randrange(3))]
        move = {"do": "migrate", "as_new": True, "version": version, **common}
        actions.append(move | ({"dry_run": True} if random.random() < 0.15 else {}))
        if random.random() < 0.7:
            version = 3 - version
            actions.append({"do": "set_version", "state": "active", "version": version})
    return {"runs": runs, "actions": actions} | (
        {"encrypted": True} if random.random() < 0.2 else {}
    )
