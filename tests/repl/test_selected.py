"""The REPL acts on the run that it says, and starts the child that a node would."""

import re
from pathlib import Path

import pytest

from raftoral import BlockingNode
from raftoral.registry.apps import load_app
from tests.waiting import until

pytestmark = pytest.mark.long

APP = """
from raftoral import CallWorkflow, Flow, ReceiveSignal, Registry, UnknownDefinition, durable, run_version

@durable(version=2)
def levy() -> Flow[int]:
    yield from ()
    return run_version()

@durable
def sale() -> Flow[int]:
    name = yield from ReceiveSignal("go", str)
    return (yield from CallWorkflow("told", name).raises(UnknownDefinition))

registry = Registry.of(__name__)
"""


def tariff(version):
    """Return a child that gives its version."""
    return f'workflow tariff version {version} () -> int {{\n  log "x"\n  return {version}\n}}\n'


@pytest.fixture
def node(monkeypatch):
    """Yield a node with two versions of a child in each language."""
    Path("auction.py").write_text(APP)
    with BlockingNode(load_app("auction.py"), data="data", listen="127.0.0.1:0", groups=1) as node:
        monkeypatch.setenv("RAFTORAL_NODE", node.node.url)
        node.deploy(tariff(1))
        node.deploy(tariff(2))
        yield node


def predicted(printed):
    """Return the result of the top-level run."""
    return int(re.findall(r"RunEnded completed (\d)", printed)[-1])


@pytest.mark.parametrize("child", ["tariff", "levy"])
def test_a_child_without_a_version_follows_the_shares(node, raftoral, child):
    """A canary takes it by its id. A later command keeps the choice."""
    node.set_version(child, 1, "active")
    node.set_version(child, 2, "active", percent=50)
    results = set()
    for run in ("a", "b", "c", "d", "e"):
        node.start("sale", id=run)
        printed = raftoral(f"repl {run} --app auction.py", f'signal go("{child}")\n')
        node.signal(run, "go", child)
        results.add(result := node.wait(run, 30).result)
        assert predicted(printed) == result
    assert results == {1, 2}


def test_an_open_file_that_overrides_the_shares_is_named(node, raftoral):
    """It lacks the version that a node would start."""
    Path("later.py").write_text(APP.replace("version=2", "version=3, since=3"))
    node.start("sale", id="a")
    printed = raftoral("repl a --app later.py", 'signal go("levy")\n')
    assert (predicted(printed), "a node would start levy@2" in printed) == (3, True), printed


RESALE = """
from raftoral import CallWorkflow, Flow, Registry, durable

@durable
def resale(amount: int, note: str) -> Flow[int]:
    return (yield from CallWorkflow("taxed", "tax", amount=amount))

registry = Registry.of(__name__)
"""


@pytest.mark.parametrize("body", ["return amount", "sleep 1h return amount"])
def test_a_changed_call_that_keeps_its_version_names_that_of_a_node(raftoral, monkeypatch, body):
    """The child has ended, or is live. An unchanged call needs no note, and neither does an unchanged version."""
    Path("resale.py").write_text(RESALE)
    tax = f"workflow tax version %d (amount: int) -> int {{ {body} }}"

    def edit(arguments):
        return raftoral("repl a --app resale.py", f"edit input({arguments})\n")

    with BlockingNode(load_app("resale.py"), data="data", listen="127.0.0.1:0", groups=1) as node:
        monkeypatch.setenv("RAFTORAL_NODE", node.node.url)
        node.deploy(tax % 1)
        node.start("resale", 1, "", id="a")
        until(lambda: len([*node.list()]) == 2)
        assert "a node would" not in edit("amount=2")
        node.deploy(tax % 2)
        assert "tax keeps its recorded version 1, but a node would start tax@2" in edit("amount=2")
        assert "a node would" not in edit("note='x'")


def test_a_refused_child_is_not_offered(node, raftoral):
    """Nor does an edit report it as missing."""
    node.start("sale", id="a")
    node.signal("a", "go", "unknown")
    assert node.wait("a", 30).error.name == "UnknownDefinition"
    printed = raftoral("repl a --app auction.py", 'goto cause\nedit go = "tariff"\n')
    assert "UnknownDefinition" in printed
    assert not re.search("open told|not found", printed), printed


def test_a_test_goes_into_the_language_of_the_top_level_run(raftoral):
    """Inside a child in the other language, the command says which run it records."""
    Path("auction.py").write_text(APP)
    Path("tariff.rwf").write_text(tariff(1))
    Path("pyproject.toml").write_text(
        '[tool.raftoral]\napp = "auction.py"\nworkflows = "tariff.rwf"\n'
    )
    typed = 'new sale()\nsignal go("tariff")\nopen told\nrecord-test "x" tariff.rwf\nrecord-test "x" test_sale.py\n'
    printed = raftoral("repl auction.py", typed)
    assert "recording the top-level run of sale" in printed
    assert "added to test_sale.py" in printed
    assert Path("tariff.rwf").read_text() == tariff(1)


def test_a_fork_omits_the_undeclared_defaults_that_a_node_omits(raftoral, monkeypatch):
    """The class has a field that the record of the child lacks."""
    box = "from dataclasses import dataclass\n@dataclass\nclass Box:\n    n: int\n    spare: int = 0\n"
    Path("boxed.py").write_text(box + RESALE.replace("amount=amount", "box=Box(amount)"))
    with BlockingNode(load_app("boxed.py"), data="data", listen="127.0.0.1:0", groups=1) as node:
        monkeypatch.setenv("RAFTORAL_NODE", node.node.url)
        node.deploy(
            "record Box { n: int } workflow tax version 1 (box: Box) -> int { return box.n }"
        )
        node.start("resale", 1, "", id="a")
        assert node.wait("a", 30).result == 1
        assert predicted(raftoral("repl a --app boxed.py", "edit input(amount=2)\n")) == 2
