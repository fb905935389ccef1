"""One node on PostgreSQL is killed and loses its disk, and an operator follows docs/operate/backup.md."""

import os
import shutil
import subprocess
import sys
from contextlib import contextmanager

import pytest
import sqlalchemy as sa

from raftoral import Client
from raftoral.sqlalchemy import Transactions
from raftoral.transport import unix
from tests.frameworks import school
from tests.frameworks.urls import new_url
from tests.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.processes, pytest.mark.xdist_group("frameworks")]


def choice_of(student):
    """Return what a student decides."""
    return "rest" if student % 3 else "refund"


class School:
    """The database, the web service's requests, and the operator's commands."""

    def __init__(self, folder, url):
        self.commands, self._socket = [], unix.socket_of(folder / "data")
        self._process = {"cwd": folder, "env": {**os.environ, "SCHOOL_URL": url}}
        self._engine = sa.create_engine(url, poolclass=sa.NullPool)
        self._sql = Transactions(self._engine, outbox=True)
        self._sql.create_table()
        with self._engine.begin() as connection:
            connection.execute(sa.text("create table books (entry text)"))

    def read(self, sql):
        """Return the first column of a query, sorted."""
        with self._engine.begin() as connection:
            return sorted(connection.scalars(sa.text(sql)))

    def request(self, enrolling, choosing):
        """Commit starts and signals. Every second student gets a reminder."""
        with self._engine.begin() as connection:
            for n in enrolling:
                self._sql.start(connection, "enrolment", [n], id=f"e{n}", cancel_after="7d")
                if n % 2:
                    self._sql.start(connection, "reminder", [n], id=f"r{n}", delay="2s")
            for n in choosing:
                self._sql.signal(connection, f"e{n}", "choice", choice_of(n))

    def _words(self, line):
        self.commands.append(line.split()[0])
        return [sys.executable, "-m", "raftoral", *line.split()]

    def command(self, line):
        """Run a command, and return its output."""
        return subprocess.check_output(self._words(line), text=True, **self._process)

    @contextmanager
    def node(self):
        """Run the node, and end it with SIGKILL."""
        words = self._words("start --data data --listen 127.0.0.1:0 --http 127.0.0.1:0 --app")
        with subprocess.Popen([*words, school.__file__], **self._process) as process:
            try:
                until(lambda: unix.is_served(self._socket))
                with Client(f"unix:{self._socket}", patience=60) as client:
                    until(lambda: not client.status().waiting)
                    yield client
            finally:
                process.kill()


@pytest.mark.release
@pytest.mark.parametrize("students", [100, pytest.param(400, marks=pytest.mark.release)])
def test_a_lost_disk_loses_no_start_and_no_signal(request, tmp_path, students):
    """The ledgers are exact after four commands, for 150 runs and for 600."""
    site, runs = School(tmp_path, new_url(request, "postgres")), students * 3 // 2
    a, b, c, d, e = (range(first, students, 5) for first in range(5))

    def is_booked(*entries):
        return {*entries} <= {*site.read("select entry from books")}

    def is_delivered():
        return site.read("select distinct state from raftoral_outbox") == ["delivered"]

    with site.node() as client:
        site.request([*a, *b], a)
        until(is_delivered)
        (tmp_path / "last.backup").write_bytes(b"".join(client.backup()))
        site.request(c, b)
        until(lambda: is_booked(*(f"reminder {n}" for n in c if n % 2)))
        site.request(d, c)
        until(lambda: is_booked(f"deposit {d[0]}"))
    shutil.rmtree(tmp_path / "data")
    site.request(e, d)

    site.commands.clear()
    site.command("restore last.backup --data data")
    with site.node() as client:
        site.command("reopen --node data")
        until(is_delivered)
        assert "database" not in site.command("doctor --node data")
        site.request((), e)
        until(lambda: [(n.status, n.runs) for n in client.count("status")] == [("completed", runs)])

    entries = [f"{kind} {n}" for n in range(students) for kind in ("deposit", choice_of(n))]
    entries += [f"reminder {n}" for n in range(1, students, 2)]
    calls = [line.split("\t") for line in (tmp_path / "provider").read_text().splitlines()]
    assert sorted(dict(calls).values()) == site.read("select entry from books") == sorted(entries)
    assert len(calls) > len(entries)
    assert site.commands == ["restore", "start", "reopen", "doctor"]
