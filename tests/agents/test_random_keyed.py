"""Random agents with ``by``, varying inputs and stored deps, in a batch whose order changes with each attempt.

The law: after any crash, no finished tool runs again unless it is listed, a call in flight keeps its key, and no id
gets another's result.
"""

import asyncio
from itertools import count
from random import Random

import pytest

from raftoral import RaftoralError, current_attempt
from raftoral.agents.keyed import attempt, deps, options
from raftoral.replay.history import Remembered
from tests.agents.playing import world_of
from tests.agents.random_agents import Keying, Ledger, RandomAgent

pytestmark = pytest.mark.long


def batch_of(seed, ledger, *, durable):
    """Return an activity with two items. For an odd seed, it skips those that it has finished."""
    items, results = [seed, seed + 1000], {}

    async def work():
        items.reverse()
        for item in items:
            if not (seed % 2 and item in results):
                agent = RandomAgent(item, ledger, durable=durable, keying=Keying.of(seed))
                results[item] = await agent.run()
        return [results[item] for item in sorted(items)]

    return work


def run_durably(seed, fails_at=None, crashes_at=()):
    """Return the result, the ledger and the number of parts. The tools themselves check their keys."""
    ledger, parts = Ledger(fails_at), count(1)
    world = world_of(batch_of(seed, ledger, durable=True), attempts=2 if fails_at else 1)
    world.settled = lambda _, event: (
        isinstance(event, Remembered) and next(parts) in crashes_at and world.crash_soon()
    )
    world.run()
    return world.result(), ledger, next(parts) - 1


def check(seed, samples):
    """Compare with the plain run. Each of the ``samples`` has one failure and three crashes."""
    plain, random = Ledger(), Random(seed)
    expected = asyncio.run(batch_of(seed, plain, durable=False)())
    result, whole, parts = run_durably(seed)
    assert (result, whole.requests, whole.started) == (expected, plain.requests, plain.started)
    for _ in range(samples):
        trial = random.randint(1, whole.points), random.sample(range(1, parts + 1), 3)
        result, ledger, _ = run_durably(seed, *trial)
        assert (ledger.finished, result) == (plain.finished, expected), trial
        assert Keying.of(seed).varies_requests or ledger.requests == plain.requests, trial


@pytest.mark.release
@pytest.mark.parametrize("seed", range(30))
def test_the_law_holds(seed):
    """Only a request that varies may be sent again."""
    check(seed, samples=3)


BUGS = {
    "no response is kept": (attempt.AttemptTurns, "_index", lambda *_: None),
    "deps are not restored": (deps.Deps, "restore", lambda *_: None),
    "the id is a position": (
        options.Options,
        "id_of",
        lambda _, ctx: f"{position_of(ctx.deps.id):022}",
    ),
}


def position_of(item):
    """Number the items in the order in which this attempt reaches them."""
    positions = vars(current_attempt().memory).setdefault("positions", {})
    return positions.setdefault(item, len(positions))


@pytest.mark.release
@pytest.mark.parametrize("bug", BUGS)
def test_the_law_finds_a_planted_bug(bug, monkeypatch):
    """None of them shows without a crash."""
    seed = next(n for n in count() if Keying.of(n).stores_notes and Keying.of(n).varies_requests)
    monkeypatch.setattr(*BUGS[bug])
    check(seed, samples=0)
    with pytest.raises((AssertionError, RaftoralError)):
        check(seed, samples=3)
