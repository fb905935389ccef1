"""A step's connection notices a dead server within a minute."""

import socket
import sys

import pytest

from raftoral.sqlalchemy import Transactions
from raftoral.transactions import keepalives
from tests.frameworks import pools
from tests.frameworks.test_boundaries import step

pytestmark = [
    pytest.mark.xdist_group("frameworks"),
    pytest.mark.skipif(sys.platform != "linux", reason="the options are those of Linux"),
]


def keepalive_of(connection):
    """Return whether a connection has a keepalive, and after how many seconds that starts."""
    driver = connection.connection.driver_connection
    source = driver if hasattr(driver, "pgconn_ptr") or hasattr(driver, "pgconn") else None
    number = (source or keepalives._socket_of(driver)).fileno()
    with socket.fromfd(number, socket.AF_INET, socket.SOCK_STREAM) as own:
        options = (
            (socket.SOL_SOCKET, socket.SO_KEEPALIVE),
            (socket.IPPROTO_TCP, socket.TCP_KEEPIDLE),
        )
        return [own.getsockopt(*each) for each in options]


@pytest.mark.parametrize(
    ("driver", "chosen"),
    [
        ("psycopg", {}),
        ("psycopg", {"keepalives_idle": 600}),
        *(
            pytest.param(each, {}, marks=pytest.mark.release)
            for each in ("psycopg2", "pg8000", "pymysql", "asyncpg", "psycopg_async")
        ),
    ],
)
def test_a_step_shortens_the_keepalive_unless_one_is_chosen(request, driver, chosen):
    """On each driver."""
    store = pools.Store(request, driver, "main", connect_args=chosen)
    sql, seen = Transactions(store.source), []
    with socket.socket() as new:
        of_system = new.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE)
    call = pools.transactional(store, sql, lambda handle: seen.append(keepalive_of(handle)))

    async def write():
        await pools.create_tables(sql)
        await call()
        await pools.greenlet_spawn(store.engine.dispose)

    step(write)
    default = keepalives.IDLE_S if of_system >= 7200 else of_system
    assert seen == [[1, chosen.get("keepalives_idle", default)]]
