"""A move that affects a step in doubt or an unread message is announced, and refused only with `since`."""

import asyncio
import shlex

import pytest

from raftoral import (
    BlockingNode,
    Client,
    Compute,
    ReceiveSignal,
    Registry,
    RunConflict,
    Update,
    activity,
    durable,
)
from raftoral.cli import main
from raftoral.cli.runs.compatibility import live_histories, replay_by_shape
from raftoral.errors import Forbidden
from tests.runtime.executors import run
from tests.runtime.virtual_node import virtual_node
from tests.waiting import until

SOURCE = """
activity post(url: string) timeout 5s idempotent
workflow hook version {} () {{
  signal {name}()
  compute sent = post("{name}") retry 9 backoff 1h
  await {name}
}}
"""


@activity("post")
async def post(url: str) -> None:
    """Lose the response."""
    raise ConnectionResetError


def posting(url):
    """Return a step that waits long for its second attempt."""
    return Compute("sent", post, url).retry(9, first="1h", longest="1h")


@durable("hook")
def first(waits: bool = False):
    """Use the old URL and messages."""
    yield from ReceiveSignal("go") if waits else posting("old")
    yield from ReceiveSignal("old")
    yield from Update("add", int)


@durable("hook", version=2, since=2)
def second(waits: bool = False):
    """Use another URL, and drop the messages."""
    yield from ReceiveSignal("go") if waits else posting("new")


@durable("hook", version=2, since=2)
def editable(waits: bool = False):
    """Use another URL, drop the signal and change the update."""
    if waits:
        yield from ReceiveSignal("go")
    yield from Compute("sent", post, "new").retry(9)
    yield from Update("add", list[int])


@pytest.mark.long
@pytest.mark.parametrize("kind", ["rwf", "python"])
def test_commands_warn_and_succeed(kind, tmp_path, monkeypatch, capsys):
    """A migration also succeeds if its token cannot read histories."""

    def check(line=""):
        assert not line or main(shlex.split(line)) == 0
        step, signal = (
            each for each in capsys.readouterr().err.splitlines() if "if run r " in each
        )
        assert "step `sent` has an unknown outcome" in step
        assert "unread signal `old`" in signal

    def forbid(*_):
        raise Forbidden("the token lacks the scope values")

    monkeypatch.chdir(tmp_path)
    registry = Registry(workflows=[first, second] * (kind == "python"), activities=[post])
    with BlockingNode(
        registry, listen="127.0.0.1:0", http="127.0.0.1:0", trust="user", groups=1
    ) as node:
        monkeypatch.setenv("RAFTORAL_NODE", node.url)
        if kind == "rwf":
            node.deploy(SOURCE.format(1, name="old"))
        node.start_run("hook", id="r", version=1)
        node.signal("r", "old")
        until(lambda: any(step.error for step in node.show("r").standing))
        for version in (1, 2):
            (tmp_path / f"{version}.rwf").write_text(SOURCE.format(version, name="new"))
        if kind == "rwf":
            check("deploy 2.rwf --breaking --require all")
        else:
            with Client(node.url) as http:
                replay_by_shape(live_histories(http, "hook"), second, http=http)
            check()
        check("bulk migrate --where 'version == 1' --to 2 --dry-run")
        assert node.show("r").version == 1
        check("migrate hook --from 1 --to 2")
        assert node.show("r").version == 2
        with monkeypatch.context() as patch:
            patch.setattr(Client, "history", forbid)
            assert main(shlex.split("migrate hook --from 2 --to 1 --run r")) == 0
        assert "not checked for 1 of the runs" in capsys.readouterr().err
        if kind == "rwf":
            until(lambda: any(step.error for step in node.show("r").standing))
            check("amend 1.rwf --breaking")


@run
async def test_code_with_since_refuses():
    """The runs stay on their version."""
    reasons = {"step": "unknown outcome", "signal": "never receive", "update": "be unreadable"}
    async with virtual_node(Registry(workflows=[first, editable], activities=[post])) as node:
        for name in reasons:
            await node.start_run("hook", [name != "step"], id=name, version=1)
        await node.signal("signal", "old")
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(node.update("update", "add", 1), 1)
        for name, reason in reasons.items():
            with pytest.raises(RunConflict, match=reason):
                await node.migrate(name, 2)
