"""Large values in whole simulated nodes, whose network loses, repeats and reorders frames."""

import asyncio
from hashlib import sha256, shake_128

import pytest

from raftoral import Compute, ReceiveSignal, Registry, activity, durable
from raftoral.machines import keyspace
from raftoral.machines.commands import JOIN
from raftoral.machines.records import pieces, runs
from raftoral.replay.history import decode
from tests.harness.sim.cluster import Options
from tests.harness.sim.soak import quiet
from tests.harness.sim.stack.cluster import StackCluster

RUNS = 4
KEEP_MS = 5_000


def text_of(seed):
    return shake_128(seed.encode()).hexdigest(300_000)


def digest_of(*texts):
    return sha256("".join(texts).encode()).hexdigest()


@durable
def heavy(text: str):
    result = yield from Compute("reverse", "heavy.reverse", text).retry(50, first="20ms")
    return digest_of(text, result, (yield from ReceiveSignal("more", str)))


class Heavy(StackCluster):
    """Runs whose input, result and signal each take three pieces. Their caller repeats until it has a response."""

    def __init__(self, seed):
        super().__init__(seed, Options(seconds=8.0, clients=1))
        self.unsent = [f"heavy-{number}" for number in range(RUNS)]
        self.events.after(0.5, self._send)

    def registry(self):
        """Add the workflow."""

        @activity("heavy.reverse")
        async def reverse(text: str) -> str:
            self.journal.attempted()
            await asyncio.sleep(0.1)
            return text[::-1]

        usual = super().registry()
        flows, activities = [*usual.workflows.values(), heavy], [*usual.activities.values()]
        return Registry(workflows=flows, activities=[*activities, reverse])

    def _send(self):
        if not self.unsent:
            return
        run_id = self.random.choice(self.unsent)

        async def work(engine):
            requests = engine.services.requests
            await requests.start("heavy", [text_of(run_id)], run_id=run_id, version=1, policy=JOIN)
            await requests.signal(run_id, "more", text_of("more"), "once")

        def done(error):
            if error is None and run_id in self.unsent:
                self.unsent.remove(run_id)

        self.run_on(self.random.choice([*self.nodes.values()]), work, done)
        self.events.after(1.0, self._send)

    def states(self):
        """Return the state of each execution group."""
        return [self._any_member(gid).store.machine for gid in self.execution]

    def _unfinished(self):
        left = [key for state in self.states() for key, _ in state.scan(keyspace.PIECES)]
        if self.unsent or left:
            return f"unsent: {self.unsent}; pieces: {left}"
        return super()._unfinished()


@pytest.mark.release
@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(each, marks=pytest.mark.release) for each in range(1, 12))]
)
def test_a_large_command_applies_whole_and_leaves_no_piece(seed, monkeypatch):
    """Each run's result is the digest of its three values."""
    monkeypatch.setattr(pieces, "KEEP_MS", KEEP_MS)
    with quiet():
        report = (cluster := Heavy(seed)).run()
    assert report.violation is None, report.violation
    if seed == 0:  # Other seeds may leave out a kind of fault.
        assert {"frames lost", "frames doubled", "frames reordered"} <= {*+cluster.network.count}
    for number in range(RUNS):
        text = text_of(run_id := f"heavy-{number}")
        [history] = filter(None, (runs.history(state, run_id) for state in cluster.states()))
        assert decode(history[-1]).value == digest_of(text, text[::-1], text_of("more"))
