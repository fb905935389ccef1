"""Plants each bug of `tests.harness.runs.mutants`, and plays random stories until its law catches it."""

from __future__ import annotations

import itertools
import time

from tests.harness.runs.fuzzing import rare_collections
from tests.harness.runs.generator import generate
from tests.harness.runs.mutants import MUTANTS
from tests.harness.runs.places import PLACES
from tests.harness.runs.story import dumps
from tests.harness.sim.mutants import planted

HUNT_S = 300
"""The CPU time in which random stories must catch a bug."""


def hunt(bug, first, seconds=HUNT_S):
    """Return the number of stories played, and the first seed whose story breaks the law only with the bug, or None."""
    deadline, played = time.process_time() + seconds, 0
    play = PLACES[bug.place]
    for seed in itertools.count(first + bug.first):
        if time.process_time() > deadline:
            break
        story = generate(seed)
        if all(word in dumps(story) for word in bug.needs.split()):
            played += 1
            with planted(bug.mutant):
                laws = {law for law in play(story).laws if law.startswith(bug.law)}
            if laws and laws - {*play(story).laws}:
                return played, seed
    return played, None


def hunt_all(name, first, say):
    """Hunt the bugs whose names contain ``name``. Return whether all were caught."""
    bugs, caught = [bug for bug in MUTANTS if name in bug.mutant.name], 0
    for bug in bugs:
        started = time.process_time()
        with rare_collections():
            played, seed = hunt(bug, first)
        caught += seed is not None
        how = "MISSED" if seed is None else f"seed {seed}, by {bug.law}"
        say(f"{time.process_time() - started:6.1f} s {played:4} stories  {bug.mutant.name}: {how}")
    say(f"{caught}/{len(bugs)} caught")
    return caught == len(bugs)
