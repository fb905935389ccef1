"""Development: an edited workflow takes effect at once, and live runs continue with it if they can."""

from __future__ import annotations

import asyncio
import logging

import pytest

from raftoral import Checkpoint, Flow, Node, ReceiveSignal, RunParked, durable
from raftoral.errors import UsageError
from tests.harness.bench.processes import free_port
from tests.waiting import until_async


@durable("greeting")
def written(name: str) -> Flow[str]:
    """Greet, as the developer wrote it first."""
    yield from Checkpoint("status", "new")
    yield from ReceiveSignal("go")
    return f"hello {name}"


@durable("greeting")
def edited(name: str) -> Flow[str]:
    """Greet with other words."""
    yield from Checkpoint("status", "new")
    yield from ReceiveSignal("go")
    return f"good morning {name}"


@durable("greeting")
def renamed(name: str) -> Flow[str]:
    """Greet with another name for the cell, so that no older history fits."""
    yield from Checkpoint("state", "new")
    return f"bye {name}"


TEXT = """
workflow told version 1 () -> string {
  return "one"
}
"""


@pytest.mark.processes
def test_an_edit_takes_effect_at_once_and_live_runs_that_fit_continue(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """New runs have the new code. A live one that does not fit is named, and waits for code that does."""
    caplog.set_level(logging.INFO, "raftoral.dev")

    async def main() -> None:
        async with Node(
            data=":memory:", listen=f"127.0.0.1:{free_port()}", groups=2, dev=True
        ) as node:
            await node.deploy(TEXT)
            await node.deploy(TEXT.replace("one", "two"))
            assert await node.run("told") == "two"
            for id in ("a", "b"):
                await node.start_run(written, ["Ann"], id=id)

            async def has_checkpoint():  # Until then, its history fits any code.
                return len((await node.history("b")).events) > 1

            await until_async(has_checkpoint)
            await node.deploy(edited)
            await node.signal("a", "go")
            assert (await node.wait("a", 10)).result == "good morning Ann"
            assert await node.run(renamed, "Bob", timeout=10) == "bye Bob"
            with pytest.raises(RunParked, match="`status` is called `state` now"):
                await node.run(renamed, "Ann", id="b", timeout=10)
            await node.deploy(written)
            await node.signal("b", "go")
            assert (await node.wait("b", 10)).result == "hello Ann"

    asyncio.run(main())
    name = "greeting version 1 has new code (`test_dev"
    assert [line for line in caplog.messages if "has new code" in line] == [
        "told version 1 has new code",
        f"{name}.written` changed); live runs that continue with it: 2",
        f"{name}.edited` changed); live runs that are parked until the code is compatible: b",
        f"{name}.renamed` changed); live runs that continue with it: 1",
    ]
    assert not any("than this application has" in line for line in caplog.messages)


def test_a_node_for_development_joins_no_cluster() -> None:
    """It would change the code of versions that other nodes run."""
    with pytest.raises(UsageError, match="never joins a cluster"):
        Node(data=":memory:", join="127.0.0.1:7400", dev=True)
