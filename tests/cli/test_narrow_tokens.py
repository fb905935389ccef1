"""A command that changes one thing works with a token for that alone."""

import pytest

from raftoral import BlockingNode, Flow, Registry, Sleep, durable
from raftoral.cli import main

pytestmark = pytest.mark.long


@durable
def report() -> Flow[None]:
    """End soon."""
    yield from Sleep("1ms")


def test_a_queue_and_a_schedule_are_set_without_the_scope_read(monkeypatch):
    """Neither command has to read what it changes."""
    address = "127.0.0.1:0"
    with BlockingNode(Registry.of(report), data=":memory:", listen=address, http=address) as node:
        token = node.create_token(["put_queue:q", "put_schedule:s", "start:report"])
        monkeypatch.setenv("RAFTORAL_TOKEN", token)
        for command in ("queues set q --concurrency 7", "schedules put s report --when @daily"):
            assert main([*command.split(), "--node", node.node.url]) == 0
        assert (node.queues()[0].concurrency, node.schedule("s").spec.when) == (7, "@daily")
