"""The children of a node's run, in a reload and for breakpoints."""

import sys
from contextlib import closing
from pathlib import Path

import pytest

from raftoral import BlockingNode
from raftoral.client.connection import Connection
from raftoral.errors import Unavailable
from raftoral.registry.apps import load_app
from raftoral_repl import incidents, opening
from raftoral_repl.opening import Cluster, Sources
from raftoral_repl.session import Session
from tests.repl.workbench import edit, typed
from tests.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("children")]

ORCHARD = """
from raftoral import *

@activity("orchard.pick", idempotent=True)
async def pick(rows: int) -> int:
    return rows

@durable
def early():
    return (yield from Compute("pick", pick, 11))

@durable
def late(again: bool):
    if again:
        yield from ContinueAsNew(False)
    yield from Compute("pick", pick, 22)
    yield from ReceiveSignal("ripe", bool)

@durable
def harvest(again: bool):
    yield from CallWorkflow("early", early)
    yield from CallWorkflow("late", late, again)

registry = Registry.of(__name__)
"""


@pytest.fixture
def attach(_folder):
    """Return a function that starts a run, and opens it once its second child waits."""
    Path("orchard.py").write_text(ORCHARD)
    options = {"listen": "127.0.0.1:0", "http": "127.0.0.1:0", "trust": "user", "groups": 1}
    with (
        BlockingNode(load_app("orchard.py"), data=":memory:", **options) as node,
        closing(Cluster(node.node.url)) as cluster,
    ):
        sys.modules.pop("orchard")
        session = Session(Sources(cluster, "orchard.py"))

        def attach(run_id, *, again=False):
            node.start_run("harvest", [again], id=run_id)
            until(lambda: node.show(run_id).events == 4)
            until(lambda: cluster.has_run(f"{run_id}/0/late"))
            until(lambda: node.show(f"{run_id}/0/late").events == 2)
            session.open(run_id)
            return session

        yield attach
    sys.modules.pop("orchard", None)


def test_only_live_runs_decide_whether_a_reload_diverges(attach):
    """An ended child keeps its result until the user opens it. A live one counts even if no fork can continue it."""
    session = attach("r")
    assert "all 4 events replay, and so do the 5 of 2 children" in typed(session, "reload")
    edit("orchard.py", "pick, 11", "pick, 12")
    output = typed(session, "reload")
    assert "all 4 events replay, and so do the 2 of 1 child" in output
    assert "the child early has ended and keeps its result" in output
    assert len(session.run.histories) == 1
    assert "diverges at event 1 of the child early" in typed(session, "open early", "reload")
    edit("orchard.py", "pick, 22", "pick, 23")
    assert "diverges at event 1 of the child r/0/late" in typed(session, "open r", "reload")
    assert "diverges at event 1 of the child s/0/late" in typed(attach("s", again=True), "reload")


def test_breakpoints_search_the_children(attach, monkeypatch):
    """They do so in a run that is opened later too, or else say how many they did not."""
    session = attach("r")
    assert typed(session, "break orchard.py:10").endswith(": 1 hit in this history")
    assert "(child early)" in typed(session, "open r", "goto start", "continue")
    monkeypatch.setattr(incidents, "CHILDREN_MAX", 1)
    for line in ("catch", "watch again", "tbreak 10"):
        assert typed(session, "open r", line).endswith("; 1 child was not searched")


def test_the_repl_waits_once_for_a_node_that_restarts(attach, monkeypatch):
    """If it stays away, the note gives that reason alone."""
    session, exchange, refusals = attach("r"), Connection._exchange, [0]

    async def refuse(*arguments, **options):
        if refusals[0]:
            refusals[0] -= 1
            raise Unavailable("no node answers")
        return await exchange(*arguments, **options)

    monkeypatch.setattr("raftoral.client.connection._PAUSE_SECONDS", 0.2)
    monkeypatch.setattr(Connection, "_exchange", refuse)
    refusals[0] = 13
    assert "cannot" not in typed(session, "reload")
    monkeypatch.setattr(opening, "RESTART_S", 0.3)
    session.read_state()
    refusals[0] = 10**6
    output = typed(session, "reload")
    assert "the node is not responding. Type `reload` when it is back" in output
    assert "release" not in output
