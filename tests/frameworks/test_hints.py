"""A hint shortens the pause of a relay, within a limit."""

import asyncio
import socket
import sys
from contextlib import closing
from pathlib import Path

import pytest
import sqlalchemy as sa

from raftoral.sqlalchemy import Transactions
from raftoral.transactions import hints, relay
from tests.frameworks.deadlines import nap, node_of
from tests.virtual import in_virtual_time
from tests.waiting import until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux has abstract sockets")

POLL_S = 0.25


@pytest.fixture
def sql(tmp_path):
    """Return an outbox without tables."""
    return Transactions(
        sa.create_engine(f"sqlite:///{tmp_path}/db", poolclass=sa.NullPool), outbox=True
    )


async def pause_ms(listener):
    """Return how long the pause after an empty poll takes."""
    start = asyncio.get_running_loop().time()
    await listener.pause(POLL_S)
    return round(1000 * (asyncio.get_running_loop().time() - start))


@in_virtual_time
async def test_after_an_insert_the_pauses_double_until_they_are_those_of_an_idle_relay(sql):
    """A delivery ends that, and a hint for tasks is for another relay."""
    with closing(hints.Listener(sql._database)) as listener:
        assert await pause_ms(listener) == 250
        hints.send(sql._database())
        pauses = [await pause_ms(listener) for _ in range(9)]
        assert pauses == [2, 4, 8, 16, 32, 64, 128, 250, 250]
        hints.send(sql._database())
        assert await pause_ms(listener) == 2
        await listener.pause(0)
        hints.send(sql._database(), for_tasks=True)
        assert await pause_ms(listener) == 250


@in_virtual_time
async def test_a_flood_of_hints_causes_twenty_polls_a_second(sql):
    """The sender does not wait for room in the relay's queue."""
    with closing(hints.Listener(sql._database)) as listener:
        await listener.pause(0)
        for _ in range(2_000):
            hints.send(sql._database())
        pauses = []
        for _ in range(40):
            hints.send(sql._database())
            pauses.append(await pause_ms(listener))
        assert pauses[15:] == [50] * 25


@in_virtual_time
async def test_another_relay_gets_the_hints_once_the_first_has_ended(sql):
    """Until then it polls."""
    with closing(hints.Listener(sql._database)) as second:
        with closing(hints.Listener(sql._database)) as first:
            await first.pause(0)
            hints.send(sql._database())
            assert await pause_ms(second) == 250
        await second.pause(0)
        hints.send(sql._database())
        assert await pause_ms(second) == 2


@pytest.mark.parametrize(
    ("url", "pool"),
    [
        ("sqlite://", sa.StaticPool),
        ("sqlite:///file:db?mode=memory&cache=shared&uri=true", sa.QueuePool),
    ],
)
@in_virtual_time
async def test_a_relay_that_shares_the_connection_or_its_cache_is_not_woken(url, pool):
    """It would deliver a row that may yet be rolled back, or meet its lock."""
    sql = Transactions(sa.create_engine(url, poolclass=pool), outbox=True)
    with closing(hints.Listener(sql._database)) as listener:
        await listener.pause(0)
        hints.send(sql._database())
        assert await pause_ms(listener) == 250


@pytest.mark.parametrize(("sends_begin", "expected_ms"), [(False, 2), (True, 250)])
@in_virtual_time
async def test_sqlite_gets_no_hint_if_reads_are_in_transactions(sql, sends_begin, expected_ms):
    """The relay's receipt would fail the next transaction that reads and then writes."""
    sql.create_table()
    if sends_begin:
        sa.event.listen(sql._source, "begin", lambda each: each.exec_driver_sql("BEGIN"))
    with closing(hints.Listener(sql._database)) as listener:
        await listener.pause(0)
        with sql._source.begin() as connection:
            sql.start(connection, nap, id="a")
        assert await pause_ms(listener) == expected_ms


def test_a_row_is_written_where_sockets_are_forbidden(sql, monkeypatch):
    """Some test suites replace the class."""
    sql.create_table()
    with sql._source.begin() as connection, monkeypatch.context() as patch:
        patch.setattr(socket, "socket", lambda *_: pytest.fail("no network"))
        assert sql.start(connection, nap, id="a") == "a"


@pytest.mark.long
def test_a_node_that_does_not_poll_delivers_each_committed_row(sql, monkeypatch):
    """A row that is rolled back is hinted too, and stays undelivered."""
    monkeypatch.setattr(relay, "POLL_S", 3600)
    sql.create_table()

    def start(run_id, end):
        with sql._source.connect() as connection:
            sql.start(connection, nap, id=run_id)
            end(connection)

    start("a", sa.Connection.commit)
    with node_of([sql]) as node:
        until(node.list)
        start("dropped", sa.Connection.rollback)
        name = hints._socket_name(sql._database(), for_tasks=False)
        until(lambda: name[1:] in Path("/proc/net/unix").read_text())
        start("b", sa.Connection.commit)
        until(lambda: {each.id for each in node.list()} == {"a", "b"})
