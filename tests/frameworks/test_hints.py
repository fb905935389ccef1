"""A hint shortens the pause of a relay, within a limit."""

import asyncio
import socket
import sys
from contextlib import closing
from pathlib import Path
from uuid import uuid4

import pytest
import sqlalchemy as sa

from raftoral.sqlalchemy import Transactions
from raftoral.transactions import hints, relay
from tests.frameworks.deadlines import nap, node_of
from tests.virtual import in_virtual_time
from tests.waiting import until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux has abstract sockets")

POLL_S = 0.25
SERVER = "postgresql+psycopg://test@127.0.0.1"


@pytest.fixture
def sql():
    """Return an outbox on a server that is never connected to."""
    return outbox_at(f"{SERVER}/{uuid4().hex}")


@pytest.fixture
def served(postgres):
    """Return an outbox with its tables."""
    sql = outbox_at(f"{SERVER}:{postgres.port}/{postgres.new_database()}")
    sql.create_table()
    return sql


def outbox_at(url):
    """Return an outbox that keeps no connection."""
    return Transactions(sa.create_engine(url, poolclass=sa.NullPool), outbox=True)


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


@in_virtual_time
async def test_a_relay_that_shares_the_cache_is_not_woken():
    """It would meet the lock of a row that may yet be rolled back."""
    url = "sqlite:///file:db?mode=memory&cache=shared&uri=true"
    sql = Transactions(sa.create_engine(url, poolclass=sa.QueuePool), outbox=True)
    with closing(hints.Listener(sql._database)) as listener:
        await listener.pause(0)
        hints.send(sql._database())
        assert await pause_ms(listener) == 250


@pytest.mark.parametrize("sends_begin", [False, True])
@in_virtual_time
async def test_sqlite_gets_no_hint(tmp_path, sends_begin):
    """The relay's receipt would fail a write after a read: in a transaction, a savepoint or a cursor's loop."""
    sql = outbox_at(f"sqlite:///{tmp_path}/db")
    sql.create_table()
    if sends_begin:
        sa.event.listen(sql._source, "begin", lambda each: each.exec_driver_sql("BEGIN"))
    with closing(hints.Listener(sql._database)) as listener:
        await listener.pause(0)
        with sql._source.begin() as connection:
            sql.start(connection, nap, id="a")
        assert await pause_ms(listener) == 250


@pytest.mark.long
def test_a_row_is_written_where_sockets_are_forbidden(served, monkeypatch):
    """Some test suites replace the class."""
    with served._source.begin() as connection, monkeypatch.context() as patch:
        patch.setattr(socket, "socket", lambda *_: pytest.fail("no network"))
        assert served.start(connection, nap, id="a") == "a"


@pytest.mark.long
def test_a_node_that_does_not_poll_delivers_each_committed_row(served, monkeypatch):
    """A row that is rolled back is hinted too, and stays undelivered."""
    monkeypatch.setattr(relay, "POLL_S", 3600)

    def start(run_id, end):
        with served._source.connect() as connection:
            served.start(connection, nap, id=run_id)
            end(connection)

    start("a", sa.Connection.commit)
    with node_of([served]) as node:
        until(node.list)
        start("dropped", sa.Connection.rollback)
        name = hints._socket_name(served._database(), for_tasks=False)
        until(lambda: name[1:] in Path("/proc/net/unix").read_text())
        start("b", sa.Connection.commit)
        until(lambda: {each.id for each in node.list()} == {"a", "b"})
