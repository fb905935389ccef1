"""The guide to Python, `docs/python.md`: its blocks are one program that runs, and it shows every effect."""

from __future__ import annotations

import re
from inspect import iscoroutinefunction, signature
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

import raftoral
from raftoral.registry.apps import load_file
from raftoral.replay.effects import Effect
from tests.sim.calls import Calls
from tests.sim.cluster import Options
from tests.sim.faults import CALM
from tests.sim.soak import quiet
from tests.sim.stack.cluster import StackCluster

if TYPE_CHECKING:
    from types import ModuleType

    from raftoral import Registry

PAGE = Path(__file__).parents[2] / "docs" / "python.md"
STARTED_S = 5.0


@pytest.fixture(scope="module")
def guide(tmp_path_factory: pytest.TempPathFactory) -> ModuleType:
    """The program of the page, after it has run: each block holds what it says."""
    blocks = re.findall(r"```python\n(.*?)```", PAGE.read_text(encoding="utf-8"), re.DOTALL)
    file = tmp_path_factory.mktemp("guide") / "guide.py"
    file.write_text("\n\n".join(blocks), encoding="utf-8")
    return load_file(file)


def test_every_effect_is_in_the_guide(guide: ModuleType) -> None:
    """Each public effect is used in it."""
    public = {name: getattr(raftoral, name) for name in dir(raftoral) if name != "__version__"}
    effects = {
        name for name, one in public.items() if isinstance(one, type) and issubclass(one, Effect)
    }
    assert effects - {"Effect"} <= vars(guide).keys()


class Simulated(StackCluster):
    """A cluster without faults that has an application's own workflows."""

    def __init__(self, registry: Registry) -> None:
        self.application = registry
        super().__init__(0, Options(nodes=3, faults=CALM))
        for node in self.nodes.values():
            node.start()

    def registry(self) -> Registry:
        """Return the application of each node."""
        return self.application


def test_what_the_guide_asks_of_a_node_holds(guide: ModuleType) -> None:
    """Its functions that take a node run on a simulated one."""
    asking = [
        one
        for one in vars(guide).values()
        if iscoroutinefunction(one) and "node" in signature(one).parameters
    ]
    ended: list[object] = []
    with quiet():
        cluster = Simulated(guide.registry)
        cluster.events.run(STARTED_S)
        node = next(iter(cluster.nodes.values()))
        for ask in asking:
            cluster.run_on(node, lambda engine, ask=ask: ask(Calls(engine)), ended.append)  # type: ignore[misc]
        while len(ended) < len(asking):
            cluster.events.run(cluster.events.now + 0.2)
    assert ended == [None, None]
