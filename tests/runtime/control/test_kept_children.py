"""A child's history lasts as long as its parent is live."""

import pytest

from raftoral import (
    BlockingNode,
    CallWorkflow,
    ContinueAsNew,
    Flow,
    Now,
    ReceiveSignal,
    Registry,
    durable,
)
from raftoral.replay.history import ChildEnded, decode
from raftoral.runtime.cluster import manager
from tests.waiting import until


@durable(retention="1ms")
def leaf() -> Flow[None]:
    """End at once."""
    yield from Now()


@durable(retention="1ms", version=3)
def branch() -> Flow[None]:
    """Call a child."""
    yield from CallWorkflow("leaf", leaf)


@durable
def trunk(has_child: bool) -> Flow[None]:
    """Call a child in the first generation, and wait in each."""
    if has_child:
        yield from CallWorkflow("branch", branch)
    if (yield from ReceiveSignal("renew", bool)):
        return (yield from ContinueAsNew(False))
    return None


@pytest.mark.long
@pytest.mark.parametrize("renews", [False, True])
def test_descendants_expire_when_their_generation_has_ended(monkeypatch, renews):
    """The parent's history keeps the child's version."""
    monkeypatch.setattr(manager, "FORGET_EVERY_TICKS", 2)
    with BlockingNode(
        Registry.of(leaf, branch, trunk), data=":memory:", listen="127.0.0.1:0", groups=2
    ) as node:

        def stored():
            return {each.id for each in node.list()}

        node.start(trunk, True, id="tree")
        until(lambda: "renew" in node.show("tree").waiting_for)
        events = map(decode, node.history("tree").events)
        assert [each.version for each in events if isinstance(each, ChildEnded)] == [3]

        # These children have ended later, so the purge has passed the others when they are gone.
        node.run(branch, id="later")
        until(lambda: not {"later", "later/0/leaf"} & stored())
        assert stored() == {"tree", "tree/0/branch", "tree/0/branch/0/leaf"}

        node.signal("tree", "renew", renews)
        until(lambda: stored() == {"tree"})
