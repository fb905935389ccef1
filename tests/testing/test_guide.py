"""The guides to Python: the blocks of each page are one program that runs, and together they show every effect."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

import pytest

import raftoral
from raftoral.registry.apps import load_file
from raftoral.replay.effects import Effect
from tests.docs.check import ROOT, blocks_of
from tests.harness.sim.calls import Calls
from tests.harness.sim.cluster import Options
from tests.harness.sim.faults import CALM
from tests.harness.sim.soak import quiet
from tests.harness.sim.stack.cluster import StackCluster

if TYPE_CHECKING:
    from types import ModuleType

    from raftoral import Registry

pytestmark = pytest.mark.long


PAGES = (
    "python", "errors", "messages", "parallel", "sagas", "children", "long-running",
    "other-runs",
)  # fmt: skip
STARTED_S = 5.0


@pytest.fixture(scope="module")
def guides(tmp_path_factory: pytest.TempPathFactory) -> dict[str, ModuleType]:
    """The program of each page, after it has run: each block holds what it says."""
    folder, programs = tmp_path_factory.mktemp("guides"), {}
    for page in PAGES:
        blocks = blocks_of(ROOT / "docs" / "write" / f"{page}.md")
        texts = [each.text for each in blocks if each.language == "python" and not each.title]
        file = folder / f"guide_{page.replace('-', '_')}.py"
        file.write_text("\n\n".join(texts), encoding="utf-8")
        programs[page] = load_file(file)
    return programs


def test_every_effect_is_in_a_guide(guides: dict[str, ModuleType]) -> None:
    """Each public effect is used on some page."""
    public = {name: getattr(raftoral, name) for name in dir(raftoral) if name != "__version__"}
    effects = {
        name for name, one in public.items() if isinstance(one, type) and issubclass(one, Effect)
    }
    used = {name for each in guides.values() for name in vars(each)}
    # These pages need their titled files, which the check of the docs runs.
    for page in ("approval", "topics"):
        for block in blocks_of(ROOT / "docs" / "write" / f"{page}.md"):
            used |= {*re.findall(r"yield from (\w+)", block.text)}
    assert effects - {"Effect"} <= used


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


@pytest.mark.parametrize(
    ("page", "function"),
    [
        ("python", "greet"),
        ("messages", "approve"),
    ],
)
def test_what_a_guide_asks_of_a_node_holds(
    guides: dict[str, ModuleType], page: str, function: str
) -> None:
    """Its function that takes a node runs on a simulated one."""
    ask = getattr(guides[page], function)
    ended: list[object] = []
    with quiet():
        cluster = Simulated(guides[page].registry)
        cluster.events.run(STARTED_S)
        node = next(iter(cluster.nodes.values()))
        cluster.run_on(node, lambda engine: ask(Calls(engine)), ended.append)
        while not ended:
            cluster.events.run(cluster.events.now + 0.2)
    assert ended == [None]
