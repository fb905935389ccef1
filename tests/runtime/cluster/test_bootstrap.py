"""Who founds a cluster: the rules alone, with nodes that ask, miss answers, crash and come back."""

from __future__ import annotations

from random import Random
from typing import TYPE_CHECKING

import pytest

from raftoral.runtime.cluster import bootstrap
from raftoral.runtime.cluster.bootstrap import Newcomer, may_bootstrap

if TYPE_CHECKING:
    from collections.abc import Callable


class Start:
    """Equal processes that start together; what they promised survives them."""

    def __init__(self, seed: int, promise: Callable[..., Newcomer]) -> None:
        self.random = Random(seed)
        self.promise = promise
        self.size = self.random.randrange(3, 7)
        self.expect = self.random.randrange(1, self.size + 1)
        addresses = [f"n{number}:7400" for number in range(self.size)]
        seats = self.random.randrange(1, self.size + 1)
        self.seeds = addresses[-seats:] if self.random.random() < 0.5 else addresses[:seats]
        self.nodes = {at: Newcomer(at) for at in addresses}
        self.heard: dict[str, list[Newcomer | None]] = {at: [] for at in addresses}
        self.asked: dict[str, dict[str, Newcomer]] = {at: {} for at in addresses}
        self.founders: set[str] = set()

    def ask(self, at: str, loss: float) -> None:
        """Let a node ask the seeds; it acts on the answers later, when they may be old."""
        self.heard[at] = []
        for seed in self.seeds:
            lost = seed in self.founders or self.random.random() < loss
            self.heard[at].append(None if lost else self.nodes[seed])
            if not lost and seed != at:
                self.asked[seed][at] = self.nodes[at]

    def act(self, at: str) -> None:
        """Let a node decide by what it heard last."""
        if at in self.founders or not self.heard[at]:
            return
        self.nodes[at] = self.promise(self.nodes[at], self.heard[at])
        if may_bootstrap(self.nodes[at], self.heard[at], self.asked[at].values(), self.expect):
            self.founders.add(at)

    def crash(self, at: str) -> None:
        """Let a node forget all but its promise."""
        self.heard[at], self.asked[at] = [], {}

    def story(self) -> None:
        """Do anything in any order, then let everyone hear everyone."""
        for _ in range(self.random.randrange(10, 120)):
            at = self.random.choice(list(self.nodes))
            step = self.random.choice((self.ask, self.ask, self.act, self.act, self.crash))
            self.ask(at, 0.4) if step == self.ask else step(at)  # type: ignore[call-arg]
        for _ in range(2 * self.size + 2):
            for at in self.nodes:
                if not self.founders:
                    self.ask(at, 0.0)
                    self.act(at)


@pytest.mark.long
def test_however_they_start_one_node_founds_the_cluster() -> None:
    """Never two founders, and always one once all hear each other."""
    for seed in range(3_000):
        start = Start(seed, bootstrap.promise)
        start.story()
        assert len(start.founders) == 1, (seed, start.nodes, start.seeds, start.expect)
