"""The ledger drill: transfers on three nodes and PostgreSQL, through kills, a freeze, an outage and a restore.

`pytest -s` prints the verdicts. The application is `ledger.py`.
"""

import os
import signal
import subprocess
import sys
import time
from collections import Counter, defaultdict
from contextlib import suppress

import pytest
import sqlalchemy as sa

from raftoral import Client, Unavailable, UnknownRun
from raftoral.sqlalchemy import Transactions
from raftoral.transport import unix
from tests.docs.check import ROOT
from tests.frameworks.ledger import ACCOUNTS
from tests.harness.bench.processes import free_port
from tests.restoring import restore_open
from tests.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.processes, pytest.mark.timeout(900)]

POSTED = ["credit", "debit"]
COMPENSATED = ([], ["debit", "undo debit"], ["credit", "debit", "undo credit", "undo debit"])


class Drill:
    """A database, and three nodes that are started again when they die."""

    def __init__(self, folder, postgres, fence):
        self.folder, self.postgres, self.ordered, self.nodes = folder, postgres, 0, {}
        self._database = postgres.new_database()
        url = f"postgresql+psycopg://test@127.0.0.1:{postgres.port}/{self._database}"
        self._env = {**os.environ, "LEDGER_URL": url, "LEDGER_FENCE": fence}
        self._env["PYTHONPATH"] = os.pathsep.join(
            [str(ROOT), *filter(None, [os.environ.get("PYTHONPATH")])]
        )
        Transactions(sa.create_engine(url, poolclass=sa.NullPool), outbox=True).create_table()
        self._watch = sa.create_engine(url, isolation_level="AUTOCOMMIT", pool_pre_ping=True)
        self.query(
            "create table accounts (id integer primary key, balance bigint, closed boolean);"
            f"insert into accounts select n, 0, n % 10 = 0 from generate_series(0, {ACCOUNTS - 1}) n;"
            "create table transfers (id integer primary key);"
            "create table entries (transfer integer, kind text, account integer, cents bigint)"
        )

    def query(self, sql):
        """Execute a statement, and return its rows."""
        with self._watch.connect() as connection:
            result = connection.execute(sa.text(sql))
            return result.all() if result.returns_rows else None

    def _spawn(self, *words):
        with (self.folder / "log").open("a") as log:
            command = [sys.executable, "-m", *map(str, words)]
            return subprocess.Popen(command, cwd=self.folder, env=self._env, stdout=log, stderr=log)

    def start(self, name):
        """Start the nodes of a cluster. The first one may have been restored."""
        addresses = [f"127.0.0.1:{free_port()}" for _ in range(3)]
        self._data, self.nodes = self.folder / f"{name}0", {}
        for number, address in enumerate(addresses):
            words = (
                "tests.frameworks.ledger",
                "node",
                f"{name}{number}",
                address,
                *addresses[:1][:number],
            )
            self.nodes[words] = self._spawn(*words)
        self.until(
            lambda: all(
                (self.folder / f"ready-{each.pid}").exists() for each in self.nodes.values()
            )
        )
        self.until(lambda: all(len(each.members) == 3 for each in self.call("status").groups))

    def _client(self):
        self.until(lambda: unix.is_served(unix.socket_of(self._data)))
        return Client(f"unix:{unix.socket_of(self._data)}", patience=60)

    def call(self, method, *args, **options):
        """Call the first node."""
        with self._client() as client:
            result = getattr(client, method)(*args, **options)
            return b"".join(result) if method == "backup" else result

    def until(self, condition):
        """Wait for a condition, and meanwhile replace the nodes that have been killed."""

        def check():
            for words, process in self.nodes.items():
                if process.poll() is not None:
                    assert process.returncode == -signal.SIGKILL, (self.folder / "log").read_text()[
                        -3000:
                    ]
                    self.nodes[words] = self._spawn(*words)
            time.sleep(0.2)  # Each check is a query or a connection.
            with suppress(Unavailable):
                return condition()

        return until(check, 300)

    def order(self, count):
        """Order more transfers, from a process that is killed after its last commit."""
        first, self.ordered = self.ordered + 1, self.ordered + count
        assert (
            self._spawn("tests.frameworks.ledger", "order", first, self.ordered).wait()
            == -signal.SIGKILL
        )

    def finished(self):
        """Return how many transfers have their last entry."""
        return self.query(
            "select count(distinct transfer) from entries where kind in ('credit', 'undo debit')"
        )[0][0]

    def fault(self, name, count):
        """Order transfers, one of which kills or freezes its node. Return that node's process id."""
        earlier = {*self.folder.glob(f"{name}-*")}
        (self.folder / name).touch()
        self.order(count)
        (marker,) = self.until(lambda: {*self.folder.glob(f"{name}-*")} - earlier)
        return int(marker.name.partition("-")[2])

    def settle(self):
        """Wait until every row is delivered, and every run has ended."""
        pending = "select 1 from raftoral_outbox where state = 'pending' limit 1"
        self.until(lambda: not self.query(pending))
        self.until(self._catch_up)
        self.until(lambda: not self.call("list", status="running", limit=1))

    def _catch_up(self):
        """Make the first node's lists current, which they may not be after its restart.

        `show` is a linearizable read of one group, and a hundred ids cover all three groups.
        """
        with self._client() as client:
            for number in range(100):
                with suppress(UnknownRun):
                    client.show(f"absent-{number}")
        return True

    def stop(self):
        """Kill the nodes."""
        for process in self.nodes.values():
            process.kill()
            process.wait()
        self._watch.dispose()

    def restore(self, backup):
        """Replace the cluster with one from a backup, and open the closed accounts meanwhile."""
        self.stop()
        self.query("update accounts set closed = false")
        restore_open(backup, self.folder / "new0")
        self.start("new")

    def verdict(self):
        """Count the transfers by what has become of them."""
        entries, statuses, after = defaultdict(list), {}, None
        for number, kind in self.query("select transfer, kind from entries order by kind"):
            entries[number].append(kind)
        while page := self.call("list", name="transfer", limit=500, after=after):
            statuses |= {each.id: each.status for each in page}
            after = page[-1].id
        verdict = Counter()
        for (number,) in self.query("select id from transfers"):
            status, kinds = statuses.pop(f"transfer-{number}", "lost"), entries[number]
            if status == "completed" and kinds == POSTED:
                verdict["posted"] += 1
            elif status == "failed" and kinds in COMPENSATED:
                verdict["compensated"] += 1
            else:
                verdict[f"{status} with {', '.join(kinds)}"] += 1
        verdict["never ordered"] = len(statuses)
        booked = "(select coalesce(sum(cents), 0) from entries where account = id)"
        verdict["accounts that differ"] = len(
            self.query(f"select 1 from accounts where balance <> {booked}")
        )
        verdict["cents created"] = int(self.query("select abs(sum(balance)) from accounts")[0][0])
        return dict(+verdict)


def run_drill(folder, postgres, tenth, fence):
    """Make ten times ``tenth`` transfers, and return the verdict. Some accounts are closed until the restore."""
    drill = Drill(folder, postgres, fence)
    try:
        drill.start("old")
        for _ in range(2):
            drill.fault("kill", tenth)
            drill.settle()

        frozen = drill.fault("freeze", tenth)
        # Only the end of the frozen node's transactions lets those on the same accounts go on.
        drill.until(
            lambda: (
                not drill.query("select 1 from pg_locks where locktype = 'advisory'")
                and drill.finished() > 2.5 * tenth
            )
        )
        os.kill(frozen, signal.SIGCONT)
        drill.settle()

        drill.order(2 * tenth)
        postgres.stop()
        postgres.start()
        drill.order(tenth)
        backup = folder / "backup"
        backup.write_bytes(drill.until(lambda: drill.call("backup")))
        drill.order(3 * tenth)
        newer = f"select count(*) from entries where transfer > {6 * tenth} and kind = "
        drill.until(lambda: drill.query(f"{newer} 'credit'")[0][0] >= 1.5 * tenth)
        drill.until(lambda: drill.query(f"{newer} 'undo debit'")[0][0])

        drill.restore(backup)
        drill.fault("kill", tenth)
        drill.settle()
        verdict = drill.verdict()
    finally:
        drill.stop()
    print(f"\n{drill.ordered} transfers, fence {fence}: {verdict}")
    return verdict


@pytest.mark.release
def test_twenty_transfers_outlast_a_kill_and_a_restore(tmp_path, postgres):
    """The backup has none of them. Compensated ones stay so, although their accounts are open now."""
    drill, backup = Drill(tmp_path, postgres, "on"), tmp_path / "backup"
    try:
        drill.start("old")
        backup.write_bytes(drill.until(lambda: drill.call("backup")))
        drill.fault("kill", 20)
        drill.settle()
        before = drill.verdict()
        assert before.keys() == {"posted", "compensated"}
        assert sum(before.values()) == 20
        drill.restore(backup)
        drill.until(lambda: len(drill.call("list", name="transfer", limit=500)) == 20)
        drill.settle()
        assert drill.verdict() == before
    finally:
        drill.stop()


@pytest.mark.release
def test_every_transfer_is_posted_once_or_wholly_compensated(tmp_path, postgres):
    """None is lost, and the balances add up. The backup is at least 150 transfers old."""
    verdict = run_drill(tmp_path, postgres, 100, "on")
    assert verdict.keys() == {"posted", "compensated"}
    assert sum(verdict.values()) == 1000
    assert verdict["posted"] > 500


@pytest.mark.release
def test_without_the_fence_money_is_created(tmp_path, postgres):
    """The control: after the restore, a credit that had failed is posted beside the refund of its debit."""
    verdict = run_drill(tmp_path, postgres, 20, "off")
    assert "completed with credit, debit, undo debit" in verdict
    assert verdict["cents created"]
