"""Steps and the outbox work on each driver behind PgBouncer in transaction mode."""

import asyncio
import socket
import subprocess
import tempfile
import uuid
from contextlib import ExitStack
from pathlib import Path

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.util import greenlet_spawn

from raftoral.sqlalchemy import Transactions
from raftoral.transactions.database import Duplicate
from tests.frameworks.pools import ASYNC_DRIVERS, SCHEMES, create_tables
from tests.frameworks.postgres import unprivileged
from tests.harness.bench.processes import free_port
from tests.harness.failover.servers import find_pooler
from tests.waiting import until

pytestmark = [pytest.mark.release, pytest.mark.xdist_group("frameworks")]

UNPREPARED = {
    "psycopg": {"prepare_threshold": None},
    "psycopg_async": {"prepare_threshold": None},
    "psycopg2": {},
    "pg8000": {},
    "asyncpg": {
        "statement_cache_size": 0,
        "prepared_statement_cache_size": 0,
        "prepared_statement_name_func": lambda: f"s{uuid.uuid4().hex}",
    },
}
INSERT = "INSERT INTO {results} ({key}, run_id, generation, step, created_at) VALUES (:key, '', 0, '', 0)"


def is_listening(port):
    """Return whether a port accepts connections."""
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@pytest.fixture(scope="module")
def pooler(postgres):
    """Return the port of a PgBouncer that gives each transaction another server connection."""
    if not (program := find_pooler()):
        pytest.skip("PgBouncer is not installed (apt install pgbouncer)")
    port = free_port()
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "pooler.ini").write_text(
            f"[databases]\n* = host=127.0.0.1 port={postgres.port} user=test\n[pgbouncer]\n"
            f"listen_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\nauth_type = any\n"
            "pool_mode = transaction\nserver_round_robin = 1\n"
        )
        with subprocess.Popen([program, "-q", "pooler.ini"], **unprivileged(folder)) as process:
            try:
                until(lambda: is_listening(port))
                yield port
            finally:
                process.kill()


@pytest.mark.parametrize("driver", UNPREPARED)
def test_polls_and_levels_stay_on_one_server_connection(postgres, pooler, driver):
    """Each statement of a poll commits by itself, and only the step has its level."""
    url = f"{SCHEMES[driver]}://test@127.0.0.1:{pooler}/{postgres.new_database()}"
    create = create_async_engine if driver in ASYNC_DRIVERS else sa.create_engine
    source = create(url, connect_args=UNPREPARED[driver])
    engine, sql = getattr(source, "sync_engine", source), Transactions(source, outbox=True)

    def level_of(connection):
        return connection.exec_driver_sql("show transaction_isolation").scalar()

    def levels_of_requests():
        with ExitStack() as stack:
            return {level_of(stack.enter_context(engine.connect())) for _ in range(5)}

    def check():
        assert levels_of_requests() == {"read committed"}
        database = sql._database()
        with database.autocommit():
            for number in range(1, 8):
                database.execute(INSERT, key=f"{number:032}")
                with pytest.raises(Duplicate):
                    database.execute(INSERT, key=f"{number:032}")
                count = "SELECT count(*) FROM {results} WHERE created_at = :created_at"
                assert database.execute(count, created_at=0).rows == [(number,)]
        with database.transaction("serializable"):
            assert level_of(database.connection) == "serializable"
        assert levels_of_requests() == {"read committed"}

    async def main():
        try:
            await create_tables(sql)
            await greenlet_spawn(check)
        finally:
            await greenlet_spawn(engine.dispose)

    asyncio.run(main())
