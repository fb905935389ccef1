"""Nodes that share a data folder, with one small workflow."""

from pathlib import Path
from typing import Any

from raftoral import Flow, Node, ReceiveSignal, Registry, durable

LISTEN = "127.0.0.1:0"


@durable
def echo(text: str) -> Flow[str]:
    """Wait for a signal, and return the text with it."""
    return text + (yield from ReceiveSignal("go", str))


def member(data: Path, **settings: Any) -> Node:
    """Return the node of one worker process. Here they are in one process, which makes no difference."""
    options = {"listen": LISTEN, "groups": 1, **settings}
    return Node(Registry(workflows=[echo]), data=data, **options)
