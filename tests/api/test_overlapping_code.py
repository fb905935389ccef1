"""A process that joins a running folder has its code checked, while the old one can still keep running."""

import pytest

from raftoral import BlockingNode, DefinitionRefused, ReceiveSignal, Registry, Sleep, durable
from raftoral.runtime.definitions.checking import overlap
from raftoral.security.keys import create_ring
from tests.waiting import until


@durable("order", version=1)
def first():
    """Wait for a signal."""
    yield from Sleep("1ms")
    yield from ReceiveSignal("go")


@durable("order", version=2)
def longer():
    """Continue the runs of `first`."""
    yield from Sleep("1ms")
    yield from ReceiveSignal("go")
    yield from Sleep("2ms")


@durable("order", version=2)
def broken():
    """Lack their first step."""
    yield from ReceiveSignal("other")


@durable
def unrelated():
    """Be all that a release has left."""
    yield from Sleep("1ms")


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_refused_code_does_not_start_beside_the_node(tmp_path, monkeypatch, is_encrypted):
    """Code that the node has run before is not replayed, so it can be rolled back to."""
    settings = {"data": tmp_path / "data", "listen": "127.0.0.1:0", "groups": 1}
    if is_encrypted:
        create_ring(tmp_path / "keys")
        settings["encryption"] = tmp_path / "keys"

    def node(code, **options):
        return BlockingNode(Registry.of(code), **settings, **options)

    with node(first) as old:
        old.start(first, id="o-1")
        until(lambda: "go" in old.show("o-1").waiting_for)
        with pytest.raises(DefinitionRefused, match="o-1") as refusal:
            node(broken).start()
        assert ("may quote encrypted values" in str(refusal.value)) == is_encrypted
        with pytest.raises(DefinitionRefused, match="order"):
            node(unrelated).start()
        node(broken, role="client").start().stop()
        node(broken, allow_incompatible_runs=True).start().stop()
        node(longer).start().stop()
    with node(longer):
        monkeypatch.setattr(overlap, "check_release", None)
        node(first).start().stop()
        node(longer).start().stop()
