"""Calls that only wait share connections, and never keep out other calls."""

import asyncio
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager

import httpx
import pytest

from raftoral import AsyncClient, Client, Flow, Node, Registry, Update, durable, errors
from raftoral.api import server
from raftoral.client import traffic
from raftoral.runtime.visibility.waited_runs import WaitedRuns
from tests.api.members import echo, member
from tests.waiting import until_async


@durable
def asked() -> Flow[None]:
    """Respond to one update."""
    yield from Update("double", int, lambda number: 2 * number)


@asynccontextmanager
async def serving(monkeypatch, connections, in_flight_max=2):
    """Run a node with few connections, and yield it with a function that opens clients."""
    monkeypatch.setattr(server, "connections_max", lambda: connections)
    registry = Registry(workflows=[echo, asked])
    async with AsyncExitStack() as stack:
        node = Node(
            registry,
            data=":memory:",
            listen="127.0.0.1:0",
            http="127.0.0.1:0",
            trust="all",
            groups=2,
        )
        await stack.enter_async_context(node)

        def client():
            opened = AsyncClient(node.url)
            opened.http.in_flight_max = in_flight_max
            stack.push_async_callback(opened.close)
            return opened

        yield node, client


@pytest.fixture
def watched(monkeypatch):
    """The ids that shared requests have asked for."""
    seen, wait = set(), WaitedRuns.wait

    async def watching(self, ids, *arguments, **options):
        seen.update(ids)
        return await wait(self, ids, *arguments, **options)

    monkeypatch.setattr(WaitedRuns, "wait", watching)
    return seen


@pytest.mark.release
def test_the_waits_of_one_client_share_connections(monkeypatch, watched):
    """Each ends with its own result or error, or on its timeout. Cancelling some strands none."""

    async def main():
        async with serving(monkeypatch, 32) as (node, client):
            http = client()
            calls = [asyncio.create_task(http.run(echo, str(n), id=f"r{n}")) for n in range(100)]
            await until_async(lambda: len(watched) >= 98)
            with pytest.raises(errors.UnknownRun):
                await http.wait("unknown")
            assert (await http.wait("r99", 0.1)).status == "running"
            for call in calls[:20]:
                call.cancel()
            await http.terminate("r20")
            with pytest.raises(errors.WorkflowFailed, match="Terminated"):
                await calls[20]
            await asyncio.gather(*(http.signal(f"r{n}", "go", "!") for n in range(21, 100)))
            assert await asyncio.gather(*calls[21:]) == [f"{n}!" for n in range(21, 100)]
            assert node._engine.counters.refusals == 0

    asyncio.run(main())


@pytest.mark.long
def test_the_threads_of_a_blocking_client_share_connections(monkeypatch, watched):
    """They take turns to send the shared requests."""

    async def main():
        async with serving(monkeypatch, 32) as (node, _):
            with Client(node.url) as http, ThreadPoolExecutor(40) as pool:
                http.node.http.in_flight_max = 2
                calls = [
                    pool.submit(http.run, echo, str(n), id=f"r{n}", timeout=60) for n in range(40)
                ]
                await until_async(lambda: len(watched) >= 38)
                await asyncio.gather(*(node.start(echo, str(n), id=f"r{n}") for n in range(40)))
                await asyncio.gather(*(node.signal(f"r{n}", "go", "!") for n in range(40)))
                results = await asyncio.gather(*map(asyncio.wrap_future, calls))
            assert results == [f"{n}!" for n in range(40)]
            assert node._engine.counters.refusals == 0

    asyncio.run(main())


@pytest.mark.long
def test_the_waits_of_many_clients_leave_room_for_other_calls(monkeypatch):
    """Excess waits and streams get a 503, which clients retry for as long as they wait."""

    async def last_status(http):
        return [view.status async for view in http.watch("r")][-1]

    async def main():
        async with serving(monkeypatch, 16) as (node, client):
            await node.start(echo, "a", id="r")
            waits = [asyncio.create_task(client().wait("r")) for _ in range(14)]
            await until_async(lambda: node._engine.counters.refusals >= 8)
            async with httpx.AsyncClient(base_url=node.url, trust_env=False) as plain:
                for path in ("/v1/runs/r?wait_ms=9000", "/v1/runs/r/watch"):
                    refused = await plain.get(path)
                    assert (refused.status_code, refused.headers["retry-after"]) == (503, "1")
                assert (await plain.get("/readyz")).status_code == 200
            stream = asyncio.create_task(last_status(client()))
            await client().signal("r", "go", "b")
            assert {each.result for each in await asyncio.gather(*waits)} == {"ab"}
            assert await stream == "completed"
            assert "raftoral_http_refusals_total 0" not in await node.metrics()

    asyncio.run(main())


@pytest.mark.long
def test_waits_poll_if_their_shared_request_is_refused(monkeypatch):
    """A proxy may not pass that path on."""
    refused = []

    async def unknown(*_arguments, **_options):
        refused.append(True)
        raise errors.UsageError("this path does not exist")

    monkeypatch.setattr(WaitedRuns, "wait", unknown)

    async def main():
        async with serving(monkeypatch, 32, in_flight_max=1) as (node, client):
            http = client()
            await node.start(echo, "a", id="r")
            waits = [asyncio.create_task(http.wait("r")) for _ in range(3)]
            await until_async(lambda: len(refused) > 2)
            await http.signal("r", "go", "b")
            assert [each.result for each in await asyncio.gather(*waits)] == ["ab"] * 3

    asyncio.run(main())


@pytest.mark.long
def test_an_update_without_a_slot_to_wait_in_is_sent_again(monkeypatch):
    """It is handled once, and its caller gets the response."""

    async def main():
        async with serving(monkeypatch, 32, in_flight_max=1) as (node, client):
            http = client()
            await node.start(asked, id="q")
            await node.pause("q")
            assert http.http.traffic().waits.try_acquire()
            with pytest.raises(TimeoutError):
                await http.update("q", "double", 4, id="u", timeout=0.2)
            update = asyncio.create_task(http.update("q", "double", 4, id="u"))
            await node.resume("q")
            assert await update == 8

    asyncio.run(main())


def test_slots_survive_cancelled_callers():
    """A caller that is cancelled just as it is admitted passes its slot on."""

    async def main():
        slots = traffic.Slots(1, traffic.TaskSignal)
        await slots.acquire()
        first, second, third = [asyncio.create_task(slots.acquire()) for _ in range(3)]
        await asyncio.sleep(0)
        second.cancel()
        slots.release()
        first.cancel()
        await third
        assert not slots.try_acquire()
        slots.release()
        assert slots.try_acquire()

    asyncio.run(main())


async def wait_in_bulk(data, kind, count):
    """Wait for ``count`` results of a tenth as many runs from one client or worker, and end them by signals."""
    async with member(data, http="127.0.0.1:0", trust="all", groups=4) as node:
        async with (
            AsyncClient(node.url)
            if kind == "client"
            else member(data, http="127.0.0.1:0") as caller
        ):
            runs = await asyncio.gather(*(caller.start(echo, str(n)) for n in range(count // 10)))
            waits = [asyncio.create_task(each.result()) for each in runs * 10]
            await runs[-1].signal("go", "!")
            await waits[-1]
            async with httpx.AsyncClient(trust_env=False, timeout=60) as plain:
                assert (await plain.get(f"{node.url}/readyz")).status_code == 200
            await asyncio.gather(*(each.signal("go", "!") for each in runs[:-1]))
            assert await asyncio.gather(*waits) == [f"{n}!" for n in range(count // 10)] * 10
        assert node._engine.counters.refusals == 0


@pytest.mark.release
@pytest.mark.processes
@pytest.mark.timeout(900)
@pytest.mark.parametrize("kind", ["client", "worker"])
@pytest.mark.parametrize("count", [1_500, 10_000])
def test_thousands_of_waits_fit_into_the_usual_limit_of_open_files(tmp_path, kind, count):
    """Both ends are in one process here, so they even share that limit."""
    program = (
        "import asyncio, resource, sys\n"
        "resource.setrlimit(resource.RLIMIT_NOFILE, (1024, 1024))\n"
        f"from {__name__} import wait_in_bulk\n"
        f"asyncio.run(wait_in_bulk(*sys.argv[1:], {count}))"
    )
    subprocess.run([sys.executable, "-c", program, tmp_path, kind], check=True, timeout=900)
