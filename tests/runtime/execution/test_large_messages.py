"""Each conversion of a message has the whole time limit, and so has its handler."""

import asyncio
from functools import partial
from itertools import repeat

import pytest

from raftoral import Flow, ReceiveSignal, Update, durable
from raftoral.groups.host import Host
from raftoral.machines.records import runs
from raftoral.owner import updates
from tests.runtime.control.asks import virtual
from tests.runtime.execution.slow_code import LIMIT_S, VirtualWatchdog, compute, watched_node


def slowly(function):
    """Return a function that computes whenever it has a result under the watchdog."""

    def slow(*arguments, **options):
        result = function(*arguments, **options)
        if result is not None and not VirtualWatchdog.current.may_enter():
            compute()
        return result

    return slow


@durable
def report() -> Flow[list[int]]:
    """Take rows by an update, and more by a signal."""
    rows = yield from Update("rows", list[int], slowly(len))
    return rows + (yield from ReceiveSignal("more", list[int]))


@pytest.mark.long
@virtual
async def test_conversions_do_not_add_up(monkeypatch):
    """Any two of them together exceed the limit."""
    for module, name in (runs, "oldest_mail"), (updates, "read_message"), (updates, "_storable"):
        monkeypatch.setattr(module, name, slowly(getattr(module, name)))
    async with watched_node(report) as (node, watchdog):
        watchdog.seconds = repeat(0.7 * LIMIT_S)
        run = await node.start(report, id="r")
        await asyncio.sleep(1)
        assert await node.update("r", "rows", [1, 2], timeout=30) == 2
        await node.signal("r", "more", [3])
        assert await run.result(30) == [1, 2, 3]
        assert not watchdog.on_loop
        assert watchdog.cpu_s > 4 * LIMIT_S


@pytest.mark.long
@virtual
async def test_heartbeats_are_sent_between_conversions(monkeypatch):
    """Where no abort can hit them. Each message is validated once."""
    calls = []

    def keep_alive(_host):
        calls.append("heartbeat" if VirtualWatchdog.current.may_enter() else "watched")

    def noting(name, function, *arguments, **options):
        calls.append(name)
        return function(*arguments, **options)

    monkeypatch.setattr(Host, "keep_alive", keep_alive)
    monkeypatch.setattr(updates, "read_message", partial(noting, "read", updates.read_message))
    monkeypatch.setattr(runs, "oldest_mail", partial(noting, "decode", runs.oldest_mail))
    async with watched_node(report) as (node, watchdog):
        watchdog.seconds = repeat(0)
        run = await node.start(report, id="r")
        await node.update("r", "rows", [1, 2], timeout=30)
        await node.signal("r", "more", [3])
        assert await run.result(30) == [1, 2, 3]
    assert " ".join(calls).count("decode heartbeat read heartbeat") == calls.count("read") == 2
    assert "watched" not in calls
