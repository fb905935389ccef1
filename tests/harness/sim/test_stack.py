"""Whole nodes in the simulator: management, two execution groups and workflows, under all faults."""

from __future__ import annotations

import gc
import os
import re
import subprocess
import sys
from datetime import timedelta
from types import FunctionType, ModuleType
from typing import TYPE_CHECKING

import pytest

from raftoral.ids import NodeId
from raftoral.machines.records import runs
from raftoral.registry.app import Registry
from raftoral.replay.effects import Workflow
from tests.harness.sim.cluster import Options
from tests.harness.sim.faults import CALM
from tests.harness.sim.soak import quiet
from tests.harness.sim.stack.cluster import StackCluster
from tests.harness.sim.stack.flows import FLOWS
from tests.harness.sim.stack.moving import MovingCluster

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftoral.runtime.engine import Engine
    from tests.harness.sim.chaos import Chaos

OPTIONS = Options(seconds=15.0)
RUN_ID = re.compile(r"\bc\d+-\d+\b")


@pytest.mark.sampled
@pytest.mark.parametrize("seed", [0, 1])
def test_the_whole_stack_keeps_its_promises(seed: int) -> None:
    """Nothing acknowledged is lost, nothing settled twice, and every run ends after the faults."""
    with quiet():
        report = StackCluster(seed, OPTIONS).run()
    assert report.violation is None, f"make sim SEED={seed} LAYER=workflows: {report.violation}"
    assert report.count["settled: ActivityEnded"] > 0


@pytest.mark.long
@pytest.mark.release
def test_an_operator_resolves_the_held_steps() -> None:
    """The workflows of the simulator need each verdict, and all their runs end."""
    with quiet():
        report = StackCluster(0, Options(seconds=30.0, nodes=3, faults=CALM)).run()
    assert report.violation is None, report.violation
    assert all(report.count[f"verdicts: {each}"] for each in ("again", "done", "fail"))


KEPT = timedelta(seconds=20)


class Ageing(StackCluster):
    """A cluster that waits in the end until its runs are removed."""

    left: list[str]
    """What its nodes still hold of them."""

    def registry(self) -> Registry:
        """Return the same workflows, which keep their runs for a short time only."""
        flows = [
            Workflow(each.name, 1, each.function, retention=KEPT, id_retention=KEPT)
            for each in FLOWS
        ]
        return Registry(workflows=flows, activities=super().registry().activities.values())

    def _converge(self, chaos: Chaos) -> float:
        took = super()._converge(chaos)
        self.events.run(self.events.now + 2 * KEPT.total_seconds())
        for gid in self.execution:
            assert not list(runs.expiring_histories(self._any_member(gid).store.machine))
        engines = [engine for node in self.nodes.values() if (engine := self.engine_of(node))]
        self.left = [text for engine in engines for text in texts(engine) if RUN_ID.search(text)]
        return took


def texts(engine: Engine) -> Iterator[str]:
    """Yield all texts in the memory of a node, without those of its simulated parts."""
    seen, queue = set[int](), list[object](vars(engine).values())
    while queue:
        each = queue.pop()
        if id(each) in seen or isinstance(each, type | ModuleType | FunctionType):
            continue
        seen.add(id(each))
        if isinstance(each, str):
            yield each
        elif not type(each).__module__.startswith("tests."):
            queue += gc.get_referents(each)
            if isinstance(each, dict):
                queue += each  # The collector does not look at texts that are keys.


@pytest.mark.release
def test_a_node_holds_nothing_of_runs_that_were_removed() -> None:
    """Else its memory grows with each run, for years."""
    with quiet():
        cluster = Ageing(1, Options(seconds=5.0, nodes=3, faults=CALM))
        report = cluster.run()
    assert report.violation is None, report.violation
    assert report.count["runs completed"] > 10
    assert cluster.left == []


@pytest.mark.release
def test_groups_move_under_all_faults() -> None:
    """Nothing is lost, all get equally many places, and a founder that gave some away starts again."""
    with quiet():
        cluster = MovingCluster(2, Options(seconds=15.0))
        cluster.events.after(13.0, cluster.nodes[NodeId(1)].crash)
        report = cluster.run()
    assert report.violation is None, report.violation
    assert report.count["groups left"] > 0


@pytest.mark.long
def test_a_cluster_without_runs_writes_nothing() -> None:
    """No log grows while there is nothing to do, so that 32 groups cost little more than one."""
    cluster = StackCluster(0, Options(nodes=3, faults=CALM))
    for node in cluster.nodes.values():
        node.start()

    def ends() -> list[int]:
        """Return the last entry of each group on each node."""
        hosts = [engine.host for engine in map(cluster.engine_of, cluster.nodes.values()) if engine]
        return [group.raw.commit for host in hosts for group in host.groups.values()]

    cluster.events.run(10.0)
    before = ends()
    assert len(before) == 9
    cluster.events.run(60.0)
    assert ends() == before


@pytest.mark.release
def test_a_seed_is_a_story_also_under_another_order_of_hashes() -> None:
    """The same seed gives the same hash over everything that happened."""
    code = (
        "from tests.harness.sim.stack.cluster import StackCluster\n"
        "from tests.harness.sim.cluster import Options\n"
        "from tests.harness.sim.soak import quiet\n"
        "with quiet(): print(StackCluster(3, Options(seconds=8.0)).run().digest)\n"
    )
    digests = {
        subprocess.run(
            [sys.executable, "-c", code],
            env={**os.environ, "PYTHONHASHSEED": seed},
            check=True,
            capture_output=True,
            text=True,
        ).stdout
        for seed in ("1", "2")
    }
    assert len(digests) == 1
