"""Stories of runs that share a limit, a queue or a schedule, and whose steps are held at any depth."""

from __future__ import annotations

from itertools import count

LIMITS = (
    {"concurrency": 1},
    {"concurrency": 2},
    {"concurrency": 1, "per_key": 1},
    {"concurrency": 2, "per_key": 1},
)
OVERLAPS = ("skip", "skip", "buffer_one", "cancel_other", "terminate_other")
KEEP_THE_ORDER = (
    "resolve",
    "resolve crash",
    "resolve restart",
    "resolve cancel",
    "terminate",
    "look",
)
SEQUENCES = (
    *KEEP_THE_ORDER,
    *("resolve pause resume", "pause resolve resume", "resolve resume", "resolve pause cancel"),
    *("resolve terminate retry", "resolve fork", "resolve deploy migrate", "signal"),
)


class _Trees:
    def __init__(self, random):
        self.random, self.numbers = random, count(1)
        self.queues_children = random.random() < 0.3

    def node(self, kind, options, *parts):
        return [kind, f"{kind}{next(self.numbers)}", options, *parts]

    def step(self):
        options = {"takes": self.random.choice((0.5, 1, 2))}
        if self.random.random() < 0.6:
            options["script"] = self.random.choice((["bug"], ["bug"], ["lost"], ["bug", "bug"]))
        return self.node(self.random.choice(("work", "work", "book")), options)

    def tree(self, depth=0, *, is_queued=False):
        """Return steps, most of them in children. No child is in the queue of a run that waits for it."""
        kinds = ("call", "call", "call", "parallel", "steps", "step")
        kind = self.random.choice(kinds) if depth < 2 else "step"
        if kind == "step":
            return self.step()
        if kind != "call":
            return self.node(kind, {}, *[self.tree(depth + 1, is_queued=is_queued) for _ in "12"])
        queued = self.queues_children and not is_queued
        options = {"queue": self.random.choice("kl")} if queued else {}
        return self.node(kind, options, self.tree(depth + 1, is_queued=is_queued or queued))


def story_with_turns(random):
    """Return a story with held runs. In some, each run of the queue needs the result of the run before it."""
    trees, is_chain = _Trees(random), False
    story = {"runs": [], "actions": []}
    if random.random() < 0.3:
        story["schedule"] = {"overlap": random.choice(OVERLAPS)}
        story["runs"].append({"generations": [["generation", "g", {}, trees.tree(1)]]})
        story["actions"].append({"do": "look", "gap": random.choice((4, 10))})
        # The calm drops the schedule, so most verdicts must come before it.
        for _ in range(random.randint(2, 6)):
            action = {"do": "resolve", "again": True, "held": True, "who": random.randrange(6)}
            story["actions"].append(action | {"gap": random.choice((0, 0, 1))})
    else:
        story["run_queue"], is_chain = dict(random.choice(LIMITS)), random.random() < 0.3
        for number in range(random.randint(2, 4)):
            parts = [trees.tree(), *[trees.step() for _ in range(random.randrange(2))]]
            if is_chain and number:
                ask = trees.node("ask", {"verbs": ["result"], "target": f"r{number - 1}"})
                parts.insert(0, trees.node("try", {}, ask))
            generation = ["generation", "g", {}, *parts]
            story["runs"].append({"generations": [generation], "queue": random.choice("kkl")})
            if is_chain and number:  # Runs that start together may change places in the queue.
                story["runs"][-1]["delay"] = number / 4
    if trees.queues_children:
        story["child_queue"] = dict(random.choice(LIMITS))
    for sequence in random.choices(
        KEEP_THE_ORDER if is_chain else SEQUENCES, k=random.randrange(4)
    ):
        for number, do in enumerate(sequence.split()):
            action = {"do": do, "gap": random.choice((0, 0, 0.5, 3)), "who": random.randrange(6)}
            action |= {"again": True} if do == "resolve" else {}
            action |= {"position": random.randrange(9)} if do == "fork" else {}
            story["actions"].append(action | ({} if number else {"held": True}))
    return story
