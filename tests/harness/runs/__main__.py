"""Play random stories, and check the laws.

    make fuzz LAYER=runs MINUTES=10 JOBS=2
    make fuzz LAYER=runs PLACES=node=30000,cluster=1000
    make fuzz LAYER=runs PLACES=node SEED=17

The last line plays one story, shrinks it if it breaks a law, and prints what happened in it.
"""

from __future__ import annotations

import argparse
import json
import sys
import time
from collections import Counter
from functools import partial

from tests.harness.runs.checks import all_laws
from tests.harness.runs.checks.resources import LEFT_BOOKED
from tests.harness.runs.fuzzing import Totals, again, fuzz
from tests.harness.runs.generator import DECLARED, generate
from tests.harness.runs.hunting import hunt_all
from tests.harness.runs.places import PLACES
from tests.harness.runs.shrinking import shrink
from tests.harness.runs.story import dumps
from tests.harness.runs.surface import effects
from tests.harness.runs.transcript import transcript

say = partial(print, flush=True)


def _places(text):
    """Return the number of stories for each place in ``node=100,cluster``, or None where there is none."""
    pairs = [each.partition("=")[::2] for each in text.split(",")]
    for place, count in pairs:
        if place not in PLACES or (count and not count.isdecimal()):
            raise argparse.ArgumentTypeError(
                f"write PLACE or PLACE=STORIES, with one of {', '.join(PLACES)}"
            )
    return {place: int(count) if count else None for place, count in pairs}


def _parser():
    parser = argparse.ArgumentParser(
        prog="python -m tests.harness.runs", description=__doc__.split("\n")[0]
    )
    add = parser.add_argument
    add(
        "--places",
        type=_places,
        default="node",
        metavar="PLACE[=STORIES],...",
        help=", ".join(PLACES),
    )
    add(
        "--minutes",
        type=float,
        default=1.0,
        help="shared by the places without a number of stories",
    )
    add("--stories", type=int, help="play so many stories, however long that takes")
    add("--first", type=int, help="the first seed; by default a new one")
    add("--jobs", type=int, default=1, help="the number of processes")
    add("--shrink", type=float, default=20.0, metavar="SECONDS", help="CPU time for each law")
    add("--seed", type=int, help="play only this story, and print what happened")
    add("--story", type=json.loads, metavar="JSON", help="the same for a story as it is printed")
    add("--law", default="", help="with --seed or --story: shrink for the law that has this text")
    add("--mutants", nargs="?", const="", metavar="NAME", help="plant bugs, and count the caught")
    return parser


def _explain(story, text, seconds, play):
    """Print what happens in a story, shrunk if it breaks a law. Return the laws that it breaks."""
    laws = play(story).laws
    for law in [law for law in laws if text in law][:1]:
        story = shrink(story, law, seconds, play)
    say(*transcript(play(story)), sep="\n")
    return laws


def _table(totals):
    """Yield in how many stories each effect succeeded, and the outcomes of each action."""
    yield f"{'effect':20}{'stories':>9}"
    for name in sorted(each.__name__ for each in effects()):
        yield f"{name:20}{totals.used[name]:9,}"
    yield f"{'action':20}{'succeeded':>9}{'refused':>9}{'unknown':>9}"
    for do in sorted({do for do, _ in totals.outcomes}):
        counts = [totals.outcomes[do, outcome] for outcome in ("ok", "refused", "unknown")]
        yield f"{do:20}" + "".join(f"{count:9,}" for count in counts)


def _report(place, totals, seconds):
    """Print how far a place agreed with one node, and a small story for each law that broke there."""
    say(f"{place}: {totals.stories:,} stories")
    say(f"{totals.delayed_attempts:9,} attempts delayed by the throttle")
    for end, count in totals.comparisons.most_common():
        say(f"{count:9,} comparisons with one node: {end}")
    for law, seeds in sorted(totals.broken.items()):
        seed = min(seeds, key=lambda seed: len(dumps(generate(seed))))
        say(f"{len(seeds)} stories break {law}\n  {again(seed, place)}")
        if seconds:
            say(f"  smallest: {dumps(shrink(generate(seed), law, seconds, PLACES[place]))}")


def summary(stories, broken):
    """Return the last line. ``broken`` has the seeds for each law; those of agreement count as differences."""
    pairs = {
        ("left booked" if law == LEFT_BOOKED else law.partition("/")[0], seed)
        for law, seeds in broken.items()
        for seed in seeds
    }
    counts = Counter(family for family, _ in pairs)
    differ, left = counts.pop("agreement", 0), counts.pop("left booked", 0)
    others = "".join(f", {count} {family}" for family, count in sorted(counts.items()))
    return f"{stories:,} workflows, {differ} differ, {left} left booked{others}"


def main(arguments):
    """Return 1 if any law was broken."""
    given = _parser().parse_args(arguments)
    if given.story or given.seed is not None:
        story, laws = given.story or generate(given.seed), []
        for place in given.places:
            say(f"{place}:")
            laws += _explain(story, given.law, given.shrink, PLACES[place])
        say(summary(1, {law: [given.seed] for law in laws}))
        return int(bool(laws))
    if given.mutants is not None:
        return int(not hunt_all(given.mutants, given.first or 0, say))
    first = DECLARED + time.time_ns() % 900_000_000 if given.first is None else given.first
    say(f"seeds from {first} on")
    counts = {place: count or given.stories for place, count in given.places.items()}
    seconds = given.minutes * 60 / max([*counts.values()].count(None), 1)
    totals = Totals()
    for place, count in counts.items():
        here = fuzz(first, count, None if count else time.time() + seconds, given.jobs, say, place)
        _report(place, here, given.shrink)
        totals.add(here)
    say(*_table(totals), *totals.tally.table(all_laws()), sep="\n")
    say(summary(totals.stories, totals.broken))
    return int(bool(totals.broken))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
