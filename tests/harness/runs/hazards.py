"""Adds code that is correct, but easy to execute wrongly, to a story that has any other features."""

from __future__ import annotations

from tests.harness.runs.flows import ITERATORS
from tests.harness.runs.story import trees


def _add_mutations(story, random):
    """Let the code change what it has given to the compensations of some bookings."""
    for kind, _, options, *_ in trees(story):
        if kind == "book" and random.random() < 0.4:
            options["mutates"] = True


def _add_iterators(story, random):
    """Keep the state of half of the update handlers in an iterator."""
    for kind, _, options, *_ in trees(story):
        if kind == "tally" and random.random() < 0.5:
            options["iterator"] = random.choice([*ITERATORS])


def _has_action(story, do):
    return any(each["do"] == do for each in story["actions"])


def _start_with(story, random, tree):
    """Start ``r0`` with a tree that fails, and add two retries. `reuse_id` must stay the last action."""
    story["runs"][0]["generations"][0].insert(3, tree)
    for _ in range(2):
        retry = {"do": "retry", "patient": True}
        retry |= {"new_keys": True} if random.random() < 0.3 else {}
        story["actions"].insert(random.randrange(len(story["actions"])), retry)


def _add_doubt(story, random):
    """In some stories with a retry, let a time limit end a run while an idempotent step is in doubt."""
    if _has_action(story, "retry") and random.random() < 0.15:
        options = {"idempotent": True, "takes": 2} | random.choice(({}, {"own_key": True}))
        story["runs"][0]["limit"] = 1
        _start_with(story, random, ["work", "work960", options])


def _add_restarted_target(story, random):
    """In some stories with a signal with start, let one restart a run whose result another run waits for."""
    if _has_action(story, "signal_with_start") and random.random() < 0.1:
        target = f"r{len(story['runs'])}"
        parts = ["signal", "signal980", {}], ["nap", "nap980", {"s": 4}]
        ask = ["ask", "ask980", {"verbs": ["result"], "target": target}]
        story["runs"] += [
            {"generations": [["generation", "g", {}, *each]]} for each in (parts, [ask])
        ]
        story["actions"][:0] = [
            {"do": do, "gap": 1, "at": target} for do in ("signal", "signal_with_start")
        ]


def _add_close_race(story, random):
    """In some stories with a retry, fail after a race in which both branches have caught a failure."""
    if _has_action(story, "retry") and random.random() < 0.1:
        first, second, last = (["work", f"work99{n}", {"script": ["no"]}] for n in range(3))
        second[2]["takes"] = random.choice((0, 0.5))
        loser = ["try", "try990", {}, first, ["nap", "nap990", {"s": 3}]]
        winner = ["tolerate", "tolerate990", {"limit": 1}, second, ["work", "work993", {}]]
        kind = random.choice(("race", "enough"))
        race = [kind, f"{kind}990", {}, *random.sample((loser, winner), 2)]
        _start_with(story, random, ["steps", "steps990", {}, race, last])


def add_hazards(story, random):
    """Change a story in place."""
    _add_mutations(story, random)
    _add_iterators(story, random)
    _add_doubt(story, random)
    _add_close_race(story, random)
    _add_restarted_target(story, random)
