"""Makes replays pause at random, and their versions rest. In virtual time a slice would otherwise never end."""

from collections import Counter
from contextlib import contextmanager
from random import Random
from unittest.mock import patch

from raftoral.runtime.execution.replays.guard import REST, RUN, Guard


@contextmanager
def random_pauses(seed, rest_max_s=0.05):
    """Yield the counts of ``pauses``, and of ``rests``, during which events and requests find a replay outdated."""
    random, counts, run = Random(seed), Counter(), Guard.run

    def should_pause(_guard):
        pauses = random.random() < 0.5
        counts["pauses"] += pauses
        return pauses

    def run_and_rest(guard, key, *args, **kwargs):
        before = counts["pauses"]
        result = run(guard, key, *args, **kwargs)
        if key[0] == RUN and counts["pauses"] > before and random.random() < 0.2:
            counts["rests"] += 1
            guard.charge(key, random.uniform(0, rest_max_s) / REST)
        return result

    with patch.multiple(Guard, should_pause=should_pause, run=run_and_rest):
        yield counts
