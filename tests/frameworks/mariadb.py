"""A MariaDB server of the tests' own, on a free loopback port."""

import os
import shutil
import subprocess
import tempfile
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path

import pymysql
import pytest

from tests.frameworks.postgres import unprivileged
from tests.harness.bench.processes import free_port
from tests.waiting import until


class MariaDB:
    """One server. It has no accounts, so its data folder needs no installation."""

    def __init__(self):
        self.port, self._numbers = free_port(), count()

    def query(self, sql):
        """Execute a statement, and return its rows."""
        address = {"host": "127.0.0.1", "port": self.port, "user": "test", "ssl_disabled": True}
        with (
            pymysql.connect(**address, autocommit=True) as connection,
            connection.cursor() as cursor,
        ):
            cursor.execute(sql)
            return cursor.fetchall()

    def new_database(self):
        """Create an empty database, and return its name."""
        name = f"db{next(self._numbers)}"
        self.query(f"create database {name}")
        return name


@contextmanager
def running():
    """Run a server; skip the test if MariaDB is not installed."""
    program = shutil.which("mariadbd", path=f"{os.environ['PATH']}:/usr/sbin")
    if program is None:
        pytest.skip("MariaDB is not installed (apt install mariadb-server-core)")
    server = MariaDB()
    with tempfile.TemporaryDirectory(prefix="mariadb-") as folder:
        log = Path(folder) / "log"
        options = [f"--{each}={folder}" for each in ("datadir", "tmpdir")]
        options += [
            f"--socket={folder}/socket",
            f"--port={server.port}",
            "--bind-address=127.0.0.1",
        ]
        options += [
            "--skip-grant-tables",
            "--innodb-log-file-size=8M",
            "--innodb-flush-log-at-trx-commit=0",
        ]
        with log.open("w") as output:
            process = subprocess.Popen(
                [program, "--no-defaults", *options],
                stdout=output,
                stderr=output,
                **unprivileged(folder),
            )

        def is_ready():
            assert process.poll() is None, log.read_text()
            with suppress(pymysql.OperationalError):
                return server.query("select 1")

        try:
            until(is_ready)
            yield server
        finally:
            process.kill()
            process.wait()
