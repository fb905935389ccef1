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


def add_hazards(story, random):
    """Change a story in place."""
    _add_mutations(story, random)
    _add_iterators(story, random)
