"""Adds code that is correct, but easy to execute wrongly, to a story that has any other features."""

from __future__ import annotations

from tests.harness.runs.story import trees


def _add_mutations(story, random):
    """Let the code change what it has given to the compensations of some bookings."""
    for kind, _, options, *_ in trees(story):
        if kind == "book" and random.random() < 0.4:
            options["mutates"] = True


def add_hazards(story, random):
    """Change a story in place."""
    _add_mutations(story, random)
