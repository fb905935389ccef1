"""Plays many stories, in one process or several, and sums up what broke and what succeeded."""

from __future__ import annotations

import gc
import itertools
import multiprocessing
import time
from collections import Counter, defaultdict
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field

from tests.harness.runs.generator import generate
from tests.harness.runs.places import PLACES
from tests.harness.runs.surface import Usage
from tests.harness.runs.tally import Tally


@dataclass
class Totals:
    """The sums of many stories."""

    stories: int = 0
    broken: defaultdict[str, list[int]] = field(default_factory=lambda: defaultdict(list))
    """The seeds that break each law."""
    used: Counter[str] = field(default_factory=Counter)
    """In how many stories each part of the public surface succeeded."""
    outcomes: Counter[tuple[str, str]] = field(default_factory=Counter)
    """The number of requests, by action and outcome."""
    comparisons: Counter[str] = field(default_factory=Counter)
    """How the comparisons of runs with those of one node have ended."""
    delayed_attempts: int = 0
    tally: Tally = field(default_factory=Tally)

    def add(self, other):
        """Add the sums of other stories."""
        self.stories += other.stories
        self.used += other.used
        self.outcomes += other.outcomes
        self.comparisons += other.comparisons
        self.delayed_attempts += other.delayed_attempts
        self.tally += other.tally
        for law, seeds in other.broken.items():
            self.broken[law] += seeds


def again(seed, place):
    """Return the line that says how to play a story again."""
    return f"again: make fuzz LAYER=runs PLACES={place} SEED={seed}"


@contextmanager
def rare_collections():
    """Keep the garbage collector away from the modules, and from most objects that live for one story."""
    thresholds, was_frozen = gc.get_threshold(), gc.get_freeze_count()
    gc.freeze()
    gc.set_threshold(50_000)
    try:
        yield
    finally:
        gc.set_threshold(*thresholds)
        if not was_frozen:
            gc.unfreeze()


def play_seeds(seeds, deadline=None, say=None, place="node"):
    """Play the stories of these seeds, or those that start before a `time.time` deadline."""
    totals = Totals()
    with rare_collections(), Usage().recording() as usage:
        for seed in seeds:
            if deadline is not None and totals.stories and time.time() >= deadline:
                break
            try:
                record = PLACES[place](generate(seed))
            except BaseException as error:
                error.add_note(again(seed, place))
                raise
            totals.stories += 1
            totals.used.update(usage.take(record))
            totals.outcomes.update((each.do, each.outcome) for each in record.requests)
            totals.comparisons += record.comparisons
            totals.delayed_attempts += record.delayed_attempts
            totals.tally += record.tally
            for law in record.laws:
                if say and law not in totals.broken:
                    say(f"seed {seed}: {law}")
                totals.broken[law].append(seed)
    return totals


def fuzz(first, count, deadline, jobs, say, place):
    """Play the seeds from ``first`` on in ``jobs`` processes, until a count or a deadline is reached."""
    last = first + (count or 1 << 60)
    shares = [range(first + job, last, jobs) for job in range(jobs)]
    if jobs == 1:
        return play_seeds(shares[0], deadline, say, place)
    totals = Totals()
    with ProcessPoolExecutor(jobs, multiprocessing.get_context("spawn")) as pool:
        for share in pool.map(play_seeds, shares, *map(itertools.repeat, (deadline, say, place))):
            totals.add(share)
    return totals
