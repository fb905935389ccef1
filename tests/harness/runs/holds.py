"""Lets the steps of any story fail in every way, and adds an operator who resolves them."""

from __future__ import annotations

from itertools import count

from tests.harness.runs.story import trees

FAULTS = (
    *("no", "busy", "limited", "lost", "lost", "hang", "bug", "bug"),
    *("401", "409", "429", "500", "503", "late_401", "late_429", "late_busy", "late_bug"),
)
LATE_REFUSALS = {"late_401": "401", "late_429": "429", "late_busy": "busy"}
DECLARATIONS = (["Exception"], ["StatusError"], ["TimeoutError", "ConnectionRefusedError"])
OPTIONS = (
    *({"idempotent": True}, {"best_effort": True}, {"once": True}),
    *({"tries": 1}, {"tries": 3}, {"deadline": 2.6}, {"timeout": 1.6}),
    *({"plain": True}, {"part": "same"}, {"bare": True}, {"bare": True}),
    *({"raises": each} for each in DECLARATIONS),
)
INTERRUPTIONS = ("cancel", "cancel", "terminate", "pause", "crash", "crash", "restart", "look")
GROUPS = ("call", "call", "parallel", "parallel", "race", "try", "regret", "each", "lease", "start")
SEQUENCES = (
    *(
        "cancel",
        "cancel skip",
        "cancel retry",
        "terminate retry",
        "terminate resolve retry",
        "terminate delete",
    ),
    *(
        "terminate start_again",
        "pause resolve resume",
        "pause resolve cancel",
        "pause resume",
        "pause signal resume",
    ),
    *(
        "resolve crash",
        "resolve cancel",
        "resolve terminate retry",
        "crash cancel",
        "fork",
        "deploy migrate",
        "signal",
    ),
)


def _small_story(random):
    """Return a few small runs, and a burst of actions that starts when a step is held."""
    numbers = count(1)

    def tree(depth):
        leaves = ("work", "work", "work", "book", "book", "book", "nap", "signal", "fail")
        kind = random.choice(GROUPS if random.random() < 0.7 - depth / 4 else leaves)
        options = {"work": "takes", "book": "takes", "nap": "s"}
        options = {options[kind]: random.choice((0, 0, 1, 2))} if kind in options else {}
        if kind in ("work", "book", "call") and random.random() < queued:
            options["queue"] = random.choice("kl")
        width = (kind in GROUPS) + (kind in ("parallel", "race", "try"))
        return [kind, f"{kind}{next(numbers)}", options, *[tree(depth + 1) for _ in range(width)]]

    queued, actions = random.choice((0, 0, 0.5)), []
    runs = [{"generations": [["generation", "g", {}, tree(0), tree(2)]]}]
    if random.random() < 0.2:
        runs[0]["generations"].append(["generation", "g", {}, tree(2)])
    story = {"runs": runs, "actions": actions}
    if queued:
        runs[0]["queue"] = "k"
        runs.append(
            {"generations": [["generation", "g", {}, tree(2)]], "queue": random.choice("kl")}
        )
        for queue in ("step_queue", "run_queue"):
            story[queue] = {"concurrency": 1} | random.choice(({}, {"per_key": 1}))
    for sequence in random.sample(SEQUENCES, 2):
        for n, do in enumerate([*sequence.split(), "look"]):
            action = {"do": do, "gap": random.choice((0, 0, 0.5, 3)), "who": random.randrange(2)}
            action |= {
                "fork": {"position": random.randrange(9)},
                "start_again": {"policy": "retry_failed"},
            }.get(do, {})
            action |= {"again": True} if do == "resolve" and random.random() < 0.5 else {}
            actions.append(action | ({} if n else {"held": True}))
    return story


def _add_faults(story, random, share):
    faults = random.sample(FAULTS, random.randint(2, 6))
    choices = random.sample(OPTIONS, random.randint(0, 4))
    steps = [(tree[0], tree[2]) for tree in trees(story) if tree[0] in ("work", "book", "lease")]
    for kind, options in [*steps]:
        if kind == "book" and ("undo" in options or random.random() < 0.2):
            steps.append(("undo", options.setdefault("undo", {})))
    for kind, options in steps:
        if random.random() > share:
            continue
        options["script"] = random.choices(faults, k=random.randint(1, 4))
        for each in choices:
            options.update(each if random.random() < 0.5 else {})
        if {"timeout", "deadline"} & {*options}:
            options["takes"] = min(options.get("takes", 0), 1)
        if kind in ("book", "undo"):
            options.pop("best_effort", None)
        if kind == "undo":
            options.pop("part", None)
        if options.get("bare"):
            options.pop("plain", None)
        if not options.get("bare") or {"tries", "idempotent"} & {*options}:
            # Its author has said that no work precedes a refusal.
            options["script"] = [LATE_REFUSALS.get(each, each) for each in options["script"]]


def let_rivals_lose(story):
    """Make the steps and children in races ``best_effort`` unless they have a compensation, as a race requires."""
    for run in story["runs"]:
        for generation in run["generations"]:
            _let_lose(generation)
    return story


def _let_lose(tree, *, may_lose=False):
    kind, _, options, *parts = tree
    if may_lose and kind in ("work", "lease", "callback", "call"):
        options["best_effort"] = True
    may_lose |= kind in ("race", "enough", "either")
    for part in parts:
        _let_lose(part, may_lose=may_lose and kind not in ("call", "start", "ask"))


def _add_operator(story, random):
    """Add verdicts, and interruptions of runs that have a held step. `reuse_id` must stay the last action."""
    actions, kinds = story["actions"], ["resolve"] * 2 + random.sample(INTERRUPTIONS, 2)
    for do in random.choices(kinds, k=random.randint(0, 6)):
        action = {"do": do, "gap": random.choice((0, 0, 0, 0.5, 2)), "who": random.randrange(6)}
        flags = ("patient", "again", "twice", "late", "signed") if do == "resolve" else ("held",)
        action |= {each: True for each in flags if random.random() < 0.6}
        actions.insert(random.randint(0, len(actions) - ("id_retention" in story)), action)


def add_bulk_verdicts(story, random):
    """Let some verdicts be the default of `bulk resolve --again`."""
    for action in story["actions"]:
        if action["do"] == "resolve" and random.random() < 0.4:
            action["bulk"] = True


def add_late_verdicts(story, random):
    """Follow some stops of a run with a verdict on a step that they leave in doubt, and with a retry."""
    actions = story["actions"]
    for at, action in reversed([*enumerate(actions)]):
        if action["do"] in ("cancel", "terminate") and random.random() < 0.5:
            actions[at + 1 : at + 1] = [
                {"do": do, "gap": random.choice((0, 0.5, 3)), "who": action.get("who", 0)}
                for do in ("resolve", "retry")
            ]


def with_holds(story, random):
    """Return a story with holds: this one, changed in place, or more often a small one."""
    if is_small := random.random() < 0.7:
        story = _small_story(random)
    _add_faults(story, random, 0.8 if is_small else random.choice((0.2, 0.5)))
    if not is_small or random.random() < 0.3:
        _add_operator(story, random)
    return story
