"""One real node, and the three ways to call it: in its own process, by a client, and as a second worker."""

from __future__ import annotations

from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from raftoral import (
    BlockingNode,
    Checkpoint,
    Client,
    Flow,
    ReceiveSignal,
    Registry,
    Update,
    WorkflowFailed,
    durable,
)

PATHS = ("node", "client", "worker")


@dataclass
class Parcel:
    """An input that is one object."""

    sku: str


@dataclass
class Weight:
    """A type whose schema has a float."""

    kilograms: float = 0.1


@durable(search=("kept",))
def keep(value: Any = None) -> Flow[Any]:
    """Return the input, by which the run can be found."""
    yield from Checkpoint("kept", value)
    return value


@durable
def mirror(value: Any) -> Flow[Any]:
    """Return the input."""
    yield from ()
    return value


@durable
def send(parcel: Parcel) -> Flow[str]:
    """Take one object."""
    yield from ()
    return parcel.sku


@durable
def label(sku: str, weight: Weight | None = None) -> Flow[str]:
    """Take the fields of that object."""
    yield from ()
    return sku


@durable
def idle() -> Flow[Any]:
    """Return the payload of a signal."""
    return (yield from ReceiveSignal("go"))


def choose(seat: str) -> str:
    """Accept an aisle seat, and reject any other under its name."""
    if seat != "aisle":
        raise WorkflowFailed(seat, "taken", {"row": 7})
    return seat


@durable
def seat() -> Flow[str]:
    """Wait for an update."""
    return (yield from Update("choose", str, choose))


@durable
def lease(room: str, timeout: int = 30, id: str = "none", version: int = 0) -> Flow[Any]:
    """Have parameters that are named like options."""
    yield from ()
    return [room, timeout, id, version]


WORKFLOWS = (keep, mirror, send, label, idle, seat, lease)

SOURCE = """
workflow {name} version 1 (sku: string, request: string = "none") -> string {{
  if sku == "lost" {{ fail "lost" }}
  return sku
}}
"""


def member(data, workflows=WORKFLOWS, **options):
    """Return the node of one worker process. Being in one process with the others makes no difference."""
    registry = Registry(workflows=workflows, **options)
    anywhere = "127.0.0.1:0"
    return BlockingNode(registry, data=data, listen=anywhere, http=anywhere, groups=2, stop_grace=0)


@contextmanager
def paths(data):
    """Yield the three callers by name."""
    with member(data) as node, member(data) as worker:
        assert worker.url.startswith("unix:")
        node.deploy(SOURCE.format(name="text"))
        with Client(node.url, token=node.create_token("all"), timeout=60) as client:
            yield dict(zip(PATHS, (node, client, worker), strict=True))
