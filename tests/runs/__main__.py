"""Workflows by chance in the test world, on a real node and on simulated nodes that crash.

    make fuzz LAYER=runs MINUTES=10
    make fuzz LAYER=runs SEED=17

A seed is a round of workflows: all of them run in each place. The second line runs one round again.
"""

from __future__ import annotations

import argparse
import logging
import sys
import time
from collections import Counter
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from tests.runs.laws import DIFFER, LEFT
from tests.runs.places import PLACES
from tests.runs.stories import story

if TYPE_CHECKING:
    from tests.runs.stories import Story

ROUND: Final = 20
SHRINKS_S: Final = 20.0


def law_of(trouble: str) -> str:
    """Return the name of the law that was broken."""
    return trouble.partition(":")[0]


def shrunk(one: Story, place: str, law: str) -> Story:
    """Return the smallest story found in a while that breaks the same law, in one of many tries."""
    ends_at = time.monotonic() + SHRINKS_S
    tries = iter(one.smaller())
    while time.monotonic() < ends_at and (less := next(tries, None)) is not None:
        copies = [replace(less, id=f"s{n}") for n in range(ROUND)]
        found = PLACES[place](copies, 0)
        if any(law_of(trouble) == law for each in found.values() for trouble in each):
            one, tries = less, iter(less.smaller())
    return one


def main(arguments: list[str]) -> int:
    """Run rounds until the time is up; return 1 if any law was broken."""
    parser = argparse.ArgumentParser(prog="python -m tests.runs")
    parser.add_argument("--minutes", type=float, default=1.0)
    parser.add_argument("--seed", type=int, help="run this round only")
    parser.add_argument("--place", choices=PLACES, help="run it here only")
    given = parser.parse_args(arguments)
    logging.getLogger("raftoral").setLevel(logging.CRITICAL + 1)
    ends_at = time.monotonic() + given.minutes * 60
    seed = time.time_ns() % 1_000_000_000 if given.seed is None else given.seed
    rounds, broken = 0, Counter[str]()
    while not rounds or (given.seed is None and time.monotonic() < ends_at):
        stories = {one.id: one for one in map(story, range(seed * ROUND, (seed + 1) * ROUND))}
        for place in [given.place] if given.place else PLACES:
            try:
                found = PLACES[place](list(stories.values()), seed)
            except BaseException as error:
                error.add_note(f"again: make fuzz LAYER=runs SEED={seed}")
                raise
            for run_id, troubles in found.items():
                for law in {law_of(trouble): None for trouble in troubles}:
                    broken[law] += 1
                    if broken[law] > 1:
                        continue  # One of a kind is shown.
                    print(f"{run_id} in the {place}:", *troubles, sep="\n  ")
                    if run_id in stories:
                        print(f"  smallest: {shrunk(stories[run_id], place, law)}")
                    print(f"  again: make fuzz LAYER=runs SEED={seed}", flush=True)
        seed, rounds = seed + 1, rounds + 1
    others = "".join(f", {n} {law}" for law, n in broken.items() if law not in (DIFFER, LEFT))
    workflows = f"{rounds * ROUND:,} workflows"
    print(f"{workflows}, {broken[DIFFER]} differ, {broken[LEFT]} left booked{others}")
    return 1 if broken else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
