"""Adds updates that respond later, and *asks* (steps on other runs), to a story that has any other features.

No story may deadlock by itself. So an ask waits without a limit only for a *server*: a run that is in no queue and
asks nobody. That is an added run of the story, a child, or the run `ON_DEMAND`, which messages start.
"""

from __future__ import annotations

from itertools import count

from tests.harness.runs.story import ON_DEMAND, trees

SPANS = (0, 0, 0.5, 1, 2)
SEQUENCES = ("generation", "steps", "scope", "lease", "regret", "wrap", "callback")
BRANCHES = ("race", "parallel", "enough", "tolerate")
VERBS = ("a", "a", "u", "l", "l", "l", "cancel", "result")
"""The signal ``a``, the updates ``u`` and ``l``, and the two asks without a message."""


def add_coordination(story, random):
    """Change a story in place."""
    if random.random() < 0.6:  # In a small story, more of the actions meet an open update or ask.
        story.pop("schedule", None)
        del story["runs"][1:], story["actions"][5:-2]
        for generation in story["runs"][0]["generations"]:
            del generation[4:]
    _Coordination(story, random).add()


class _Coordination:
    def __init__(self, story, random):
        self.story, self.random, self.numbers = story, random, count(700)
        self.verbs = random.sample(VERBS, random.randint(1, 4))
        self.server_id = f"r{len(story['runs'])}"

    def maybe(self, probability):
        return self.random.random() < probability

    def pick(self, probability, **options):
        return {name: value for name, value in options.items() if self.maybe(probability)}

    def tree(self, kind, options, *parts):
        return [kind, f"{kind}{next(self.numbers)}", options, *parts]

    def add(self):
        story, random = self.story, self.random
        hosts = [tree for tree in trees(story) if tree[0] in SEQUENCES + BRANCHES]
        for _ in range(random.randint(1, 3)):
            host = random.choice((hosts[0], random.choice(hosts)))
            at = random.choice((3, random.randint(3, len(host))))
            if self.maybe(0.7):
                host.insert(at, self.ask())
            else:
                host[at : at + 1] = [self.later(*host[at : at + 1])]
        if any(tree[2].get("target") == self.server_id for tree in trees(story)):
            generations = [["generation", "g", {}, part] for part in self.server()]
            story["runs"].append({"generations": generations, "early": True})
        actions = story["actions"]
        if self.maybe(0.2):
            story["encrypted"] = True
        for _ in range(random.randint(1, 4)):
            # `reuse_id` must stay the last action, and the only one that starts an id again.
            actions.insert(random.randrange(len(actions) or 1), self.action())
        if is_aimed := self.maybe(0.4):
            self.interrupt_an_ask(hosts[0])
        if self.maybe(0.7 if is_aimed else 0.4) and "id_retention" not in story:
            hosts[0].append(self.tree("work", {"script": ["no"]}))
            actions += [{"do": "retry", "patient": True, "who": random.randrange(2)} for _ in "12"]

    def interrupt_an_ask(self, generation):
        """Start a run with a booking and messages that their target takes slowly, and act while one is open.

        Independent draws rarely do this. After the booking is compensated, a retry drops all of these steps.
        """
        random = self.random
        options = {"verbs": random.choice((["l", "a"], ["a", "l"], ["l", "l"]))}
        options |= self.pick(0.6, undo_verb="a")
        if self.maybe(0.4) and "id_retention" not in self.story:
            options["target"] = ON_DEMAND
        slow = [self.tree("later", {}, self.tree("work", {"takes": 1})) for _ in range(2)]
        server = self.tree("steps", {}, *slow, self.tree("nap", {"s": 2}), self.receiver())
        generation[3:3] = self.tree("book", {}), self.tree("ask", options, server)
        do = random.choice(("cancel", "cancel", "terminate", "crash", "fork", "fork"))
        action = {"do": do, "gap": random.choice((0.5, 0.5, 1, 1.5)), "at": "r0"}
        if do == "fork":
            action["position"] = 3 + ("cell" in generation[2])
        self.story["actions"].insert(0, action)

    # -------------------------------------------------------------- trees
    def step(self):
        options = {"takes": self.random.choice(SPANS), **self.pick(0.15, script=["no"])}
        return self.tree(self.random.choice(("work", "book")), options)

    def timed(self, tree):
        return self.tree("race", {}, tree, self.tree("nap", {"s": self.random.choice(SPANS)}))

    def later(self, *parts):
        options = self.pick(0.15, refuses=True, forgets=True, cleanup=True)
        tree = self.tree("later", options, *parts)
        return self.timed(tree) if self.maybe(0.2) else tree

    def receiver(self):
        match self.random.choice(self.verbs):
            case "a":
                return self.tree("signal", self.pick(0.3, timeout=2))
            case "u":
                return self.tree("update", {})
            case "l":
                return self.later(*[self.step() for _ in range(self.random.randint(0, 2))])
            case _:
                return self.step()

    def server(self):
        """Return one tree for each generation of a server."""
        return [
            self.tree(
                self.random.choice(("steps", "steps", "parallel")),
                {},
                *[self.receiver() for _ in range(self.random.randint(2, 3))],
            )
            for _ in range(self.random.randint(1, 2))
        ]

    def ask(self):
        random = self.random
        options = {"verbs": random.choices(self.verbs, k=random.randint(1, 3))}
        options |= self.pick(0.1, unwelcome=True)
        if self.maybe(0.15):  # Any run: perhaps this one, one that waits for it, or none.
            tree = self.timed(self.tree("ask", options | {"target": f"r{random.randrange(3)}"}))
        else:
            options |= self.pick(0.5, undo_verb=random.choice(("a", "close", "u", "l", "cancel")))
            if self.maybe(0.35):
                tree = self.tree("ask", options | {"target": self.server_id})
            elif self.maybe(0.5) and "id_retention" not in self.story:
                tree = self.tree("ask", options | {"target": ON_DEMAND}, *self.server())
            else:
                options |= self.pick(0.3, booked=True, close=random.choice(("cancel", "terminate")))
                tree = self.tree("ask", options, *self.server())
            tree = self.timed(tree) if self.maybe(0.25) else tree
        return self.tree("try", {}, tree) if self.maybe(0.4) else tree

    # -------------------------------------------------------------- actions
    def action(self):
        random = self.random
        others = ("resubmit", "cancel", "terminate", "fork", "crash")
        do = "submit" if self.maybe(0.5) else random.choice(others)
        action = {"do": do, "gap": random.choice((0, 0, 0.25, 1)), "who": random.randrange(4)}
        if do == "fork":
            action["position"] = random.randrange(12)
        if do == "submit":
            action |= self.pick(0.15, unwelcome=True, timeout=1, name="u", blind=True)
            action |= self.pick(0.4, wait=random.choice(("accepted", "response")))
            if self.maybe(0.4) and "id_retention" not in self.story:
                action |= {"start": True, **self.pick(0.3, absent=True, version=1, blind=True)}
                if action["who"] % 2 and "run_queue" not in self.story:
                    action |= {"queue": "runs", "key": "k", "priority": 1}
        return action
