"""Random runs that meet an outage: many steps fail at once, amid fallbacks and errors that are saved or wrapped."""

from __future__ import annotations

from itertools import count

FIRST_NUMBER = 100
"""The number in the name of the first tree. The other trees of a story have lower ones."""
DEPTH_MAX = 3
GROUPS = (
    "try",
    "try",
    "try",
    "save",
    "wrap",
    "steps",
    "call",
    "parallel",
    "tolerate",
    "enough",
    "race",
)


def add_outage(story, random):
    """In half of the stories with a retry, add such a run, and retry it until the outage is over."""
    if any(each["do"] == "retry" for each in story["actions"]) and random.random() < 0.5:
        story["runs"].append({"generations": [_Outage(random).generation()]})
        story["actions"] += [{"do": "retry", "gap": 4, "patient": True, "who": n} for n in range(4)]


class _Outage:
    def __init__(self, random):
        self.random, self.numbers = random, count(FIRST_NUMBER)
        self.failures = random.choice((["no"], ["no"], ["no", "busy"], ["no", "lost"]))

    def generation(self):
        booking = [self.node("book", {})] if self.random.random() < 0.5 else []
        return ["generation", "g", {}, *booking, self.tree(0), self.tree(DEPTH_MAX - 1, 0.7)]

    def node(self, kind, options, *parts):
        return [kind, f"{kind}{next(self.numbers)}", options, *parts]

    def flag(self, name, probability):
        return {name: True} if self.random.random() < probability else {}

    def step(self, failing):
        """Return a step that the outage fails with the probability ``failing``."""
        random = self.random
        kind, options = (
            random.choice(("work", "work", "work", "book")),
            {"takes": random.choice((0, 0, 0.5))},
        )
        if random.random() < failing:
            options["script"] = [random.choice(self.failures)] * random.choice((1, 1, 1, 2))
        return self.node(kind, options | (self.flag("booked", 0.1) if kind == "work" else {}))

    def tree(self, depth, failing=0.4):
        if self.random.random() < depth / DEPTH_MAX:
            return self.step(failing)
        kind, depth = self.random.choice(GROUPS), depth + 1
        match kind:
            case "try":
                return self.node(kind, {}, self.tree(depth + 1, 0.9), self.tree(depth, 0.2))
            case "save":
                return self.node(
                    kind, self.flag("wraps", 0.3), self.step(0.9), self.tree(depth - 1)
                )
            case "wrap":
                return self.node(kind, self.flag("hides", 0.3), self.tree(depth, 0.7))
            case "steps" | "call":
                halfway = self.node("steps", {}, self.tree(depth, 0.1), self.step(0.7))
                return (
                    halfway
                    if kind == "steps"
                    else self.node(kind, self.flag("booked", 0.1), halfway)
                )
            case _:
                options = {"limit": 1} if kind != "race" and self.random.random() < 0.5 else {}
                return self.node(kind, options, self.tree(depth, 0.6), self.tree(depth))
