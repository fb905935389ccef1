"""Which waits for a signal need attention, on one node in virtual time."""

import asyncio

import pytest

from raftoral import Race, ReceiveSignal, Registry, durable
from raftoral.interface.explanations import headline, waiting_line
from raftoral.lang.differences import differences
from raftoral.lang.verify import decode
from tests.runtime.executors import run
from tests.runtime.virtual_node import compiled, virtual_node


def source(body, option="unattended", version=1):
    """Return a workflow with an ordinary signal, and one with ``option``."""
    signals = f"signal stop(by: string) {option}\nsignal approve()"
    return f"workflow plan version {version} () {{\n{signals}\n{body}\n}}"


@durable
def plan(kind: str):
    """Wait in one of three ways."""
    stop = ReceiveSignal("stop", dict, unattended=True)
    if kind == "race":
        yield from Race("first", stop=stop, approve=ReceiveSignal("approve"))
    else:
        yield from stop.timeout("1d") if kind == "timed" else stop


async def listed_signals(node):
    """Return the signals that `attention` lists, after checking that each one's filter finds the run ``r``."""
    await asyncio.sleep(1)
    view = await node.attention()
    for cause in view.causes:
        assert [each.id for each in await node.list(where=cause.where)] == ["r"]
    assert (headline(view), waiting_line(view)) == (
        ("No run has a problem", "1 run is waiting for a signal")
        if view.causes
        else ("Nothing needs attention", "")
    )
    listed = [cause.step for cause in view.causes]
    await node.signal("r", "stop", {"by": "ann"})
    await node.reaches("r", "completed")
    return listed


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("text", "listed"),
    [
        (source("await stop"), []),
        (source("await stop timeout 1d"), []),
        (source('await stop as it where it.by == "ann" timeout 1d'), []),
        (source("race { on stop {} after 1d {} }"), []),
        (source("race { on stop {} on approve {} }"), ["approve"]),
        (source("await stop", option=""), ["stop"]),
    ],
)
@run
async def test_an_unattended_signal_of_the_language_is_not_listed(text, listed):
    """An ordinary one beside it is."""
    async with virtual_node(Registry()) as node:
        await node.deploy(text)
        await node.start("plan", id="r")
        assert await listed_signals(node) == listed


@pytest.mark.sampled
@pytest.mark.parametrize(("kind", "listed"), [("plain", []), ("timed", []), ("race", ["approve"])])
@run
async def test_an_unattended_signal_in_python_is_not_listed(kind, listed):
    """An ordinary one beside it is."""
    async with virtual_node(Registry(workflows=[plan])) as node:
        await node.start("plan", kind, id="r")
        assert await listed_signals(node) == listed


def test_the_option_breaks_no_caller():
    """The word stays free as a name, even right after a declaration."""
    [old], [new] = compiled(source("await stop", option="")), compiled(source("await stop"))
    assert differences(decode(old.ir), decode(new.ir)) == []
    body = "var unattended = 1\nsignal go()\nunattended = 2\nawait go\nreturn unattended"
    [named] = compiled(f"workflow w version 1 () -> int {{\n{body}\n}}")
    assert decode(named.ir).signals == [["go", []]]
