"""Four real nodes and one group: what users see of the fourth node's seat, and that every feature works on it."""

import asyncio
import re
import shutil
from contextlib import AsyncExitStack

import httpx
import pytest

from raftoral import (
    Callback,
    CallWorkflow,
    Compute,
    Flow,
    Node,
    Queue,
    ReceiveSignal,
    Registry,
    activity,
    current_attempt,
    durable,
)
from raftoral.cli import main
from raftoral.runtime.backup.recovery import Recovery
from tests.restoring import restore_open
from tests.waiting import until_async

pytestmark = pytest.mark.processes

SEAT = 4
TOKENS = {}


@activity("publish", queue=Queue("tokens", concurrency=2))
async def publish(token: str) -> None:
    """Hand a callback's token to the test."""
    TOKENS[current_attempt().run_id] = token


@durable
def child() -> Flow[int]:
    """End at once."""
    yield from ()
    return 1


@durable
def order() -> Flow[int]:
    """Use a signal, a child, a queue and a callback."""
    yield from ReceiveSignal("go")
    one = yield from CallWorkflow("child", child)
    pending = yield from Callback("reply", int)
    yield from Compute("publish", publish, pending.token)
    return one + (yield from pending.wait())


def node_in(folder, **options):
    """Return a node of the application."""
    registry = Registry(workflows=[order, child], activities=[publish])
    return Node(registry, data=folder, listen="127.0.0.1:0", groups=1, stop_grace=0, **options)


async def start_on_the_seat(node, prefix):
    """Start runs until the seat owns one; return its id."""
    numbers = iter(range(10_000))

    async def start():
        run = await node.start(order, id=f"{prefix}-{next(numbers)}")
        return (await node.show(run.id)).owner == SEAT and run.id

    return await until_async(start)


async def complete(node, run_id):
    """Take a run of `order` to its end through a node, and return its view."""
    await node.signal(run_id, "go")
    await node.complete_callback(await until_async(lambda: TOKENS.pop(run_id, None)), 2)
    view = await node.wait(run_id, 60)
    assert view.result == 3
    return view


async def use_features(first, seat):
    """Use runs, forks, schedules and lists through the seat."""
    run_id = await start_on_the_seat(seat, "used")
    assert (await complete(seat, run_id)).owner == SEAT
    assert (await seat.history(run_id, local=True)).sha256 == (await first.history(run_id)).sha256
    await complete(seat, (await seat.fork(run_id, 1)).id)
    await seat.put_schedule("yearly", child, when="0 3 1 1 *")
    assert (await seat.wait(await seat.trigger_schedule("yearly"), 60)).result == 1

    async def lists_agree():
        listed = [await node.list(status="completed") for node in (first, seat)]
        return len(listed[0]) == 5 and listed[0] == listed[1]

    await until_async(lists_agree)
    assert await seat.count("workflow") == await first.count("workflow")


async def check_what_is_shown(first, capsys):
    """Check the status, the commands and the console."""
    status = await first.status()
    assert [(each.share, each.seats) for each in status.nodes] == [(0.25, [])] * 3 + [(0.25, [1])]
    assert (status.groups[1].members, status.survives) == ([1, 2, 3], 1)
    for command, row in (
        (["nodes"], r"\n4 .* 25\.0% "),
        (["groups", "--why"], r"\n4 node-4 +0 +group 1 +25\.0% +up"),
    ):
        assert await asyncio.to_thread(main, [*command, "--node", first.url]) == 0
        assert re.search(row, capsys.readouterr().out)
    headers = {"Authorization": f"Bearer {await first.create_token('read')}"}
    async with httpx.AsyncClient(headers=headers) as web:
        page = (await web.get(f"{first.url}/cluster")).text
    assert (page.count("25.0% of new runs"), page.count("<td>seat")) == (4, 1)


@pytest.mark.release
def test_a_seat_owns_runs_and_serves_requests_but_is_no_voter(tmp_path, capsys):
    """Its copy is no part of a majority, and a restored cluster continues its runs without it."""

    async def before():
        async with AsyncExitStack() as stack:
            first = node_in(tmp_path / "1", http="127.0.0.1:0", trust="user")
            await stack.enter_async_context(first)
            join = [(await first.nodes())[0].address]
            for number in (2, 3, SEAT):
                seat = await stack.enter_async_context(node_in(tmp_path / str(number), join=join))
            await use_features(first, seat)
            await check_what_is_shown(first, capsys)
            run_id = await start_on_the_seat(first, "kept")
            (tmp_path / "backup").write_bytes(b"".join([chunk async for chunk in seat.backup()]))
            return run_id

    async def after(run_id):
        async with node_in(tmp_path / "restored") as node:
            await complete(node, run_id)
            assert [(each.share, each.seats) for each in await node.nodes()] == [(1.0, [])]

    def survives_in(*folders):
        with Recovery([tmp_path / each for each in folders]) as recovery:
            return recovery.found[1].has_majority

    run_id = asyncio.run(before())
    shutil.copytree(tmp_path / "1", tmp_path / "copy", ignore=shutil.ignore_patterns("*.sock"))
    assert survives_in("1", "2")
    assert not any(survives_in(*each) for each in (["1", "4"], ["4"], ["1", "copy"]))
    assert main(["recover", "--data", str(tmp_path / "1"), "--also", str(tmp_path / "4")]) == 0
    assert re.search(
        "group 1: .* 1 of 3 copies and 1 without a vote.* IS LOST", capsys.readouterr().out
    )
    restore_open(tmp_path / "backup", tmp_path / "restored")
    asyncio.run(after(run_id))
