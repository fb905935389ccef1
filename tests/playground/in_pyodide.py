"""Checks that `browser_client.py` runs in a page. ``site`` has the nodes' URLs and a token."""

import asyncio
from contextlib import contextmanager
from decimal import Decimal

import raftoral
from raftoral import AsyncClient
from raftoral.errors import Unauthenticated, Unavailable, UnknownRun, UsageError


@contextmanager
def raises(kind, text=""):
    """Like `pytest.raises`."""
    try:
        yield
    except kind as error:
        if text not in str(error):
            raise
    else:
        raise AssertionError(f"no {kind.__name__}: {text}")


async def check_calls_and_streams(site):
    """A dead node is skipped, a stream delivers before it ends, and values and errors are exact."""
    async with AsyncClient([site.dead, site.url], token=site.token, timeout=60) as client:
        run = await client.start("approval", Decimal("1.10"), b"\0\xff", 2**60, id="a")
        watch = client.watch("a")
        assert (await anext(watch)).status == "running"
        await client.signal("a", "approve", "zoë")
        assert [each async for each in watch][-1].status == "completed"
        assert await run.result() == [Decimal("2.20"), b"\0\xff", 2**60 + 1, "zoë"]
        assert await client.run("bench.ten", 1) == 46
        with raises(UnknownRun):
            await client.show("none")


async def check_waits_leave_connections_free(site):
    """A browser has six for each node. A signal that found none would time out."""
    client = AsyncClient(site.url, token=site.token, patience=0)
    runs = [await client.start("approval", Decimal(n), b"", n) for n in range(20)]
    for each in runs[:7]:
        with raises(TimeoutError):
            async with asyncio.timeout(0.2):
                await each.result()
        watch = client.watch(each.id)
        await anext(watch)
        await watch.aclose()
    results = asyncio.gather(*(each.result() for each in runs))
    await asyncio.sleep(1)
    await asyncio.gather(*(client.signal(each.id, "approve", "x") for each in runs))
    assert [each[2] for each in await results] == [*range(1, 21)]


async def check_access(site):
    """A page needs a token and a listed origin."""
    with raises(Unauthenticated):
        await AsyncClient(site.url).list()
    with raises(Unavailable, "--origins"):
        await AsyncClient(site.closed, token=site.token).list()
    with raises(Unavailable, "no node responds"):
        await AsyncClient(site.dead.replace("http", "https")).list()


async def check_what_cannot_work(site):
    """Each says so at once."""
    for create in (
        lambda: raftoral.Client(site.url),
        lambda: AsyncClient(site.url, tls="certs"),
        lambda: AsyncClient(site.url, proxy=site.dead),
        lambda: AsyncClient("unix:http.sock"),
        lambda: raftoral.Node(raftoral.Registry()),
        lambda: raftoral.BlockingNode(raftoral.Registry()),
        lambda: raftoral.Worker(raftoral.Registry(), site.url),
    ):
        with raises(UsageError, "not available under Pyodide"):
            create()
    with raises(UsageError, "header cookie"):
        await AsyncClient(site.url, headers={"Cookie": "a=b"}).list()
