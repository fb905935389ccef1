"""A bank whose database can go back, for the tests of `missing_rows`."""

import re
import shlex
from contextlib import contextmanager

import sqlalchemy as sa

from raftoral import (
    BlockingNode,
    Compute,
    ContinueAsNew,
    Flow,
    ForEach,
    ReceiveSignal,
    Registry,
    Saga,
    WorkflowFailed,
    activity,
    durable,
)
from raftoral.sqlalchemy import Transactions
from tests.waiting import until


def _steps(name, refund, credit):
    yield from Compute("debit", "post", f"{name} debit").compensate(refund, f"{name} refund")
    if not (yield from ReceiveSignal("approved", bool)):
        raise WorkflowFailed("Rejected", "the transfer was rejected")
    yield from Compute("credit", credit, f"{name} credit")


@durable
def transfer(name: str, refund: str = "post", credit: str = "post") -> Flow[None]:
    """Debit, and then credit or refund with the activities that have these names."""
    yield from Saga(_steps(name, refund, credit))


@durable
def once(name: str) -> Flow[None]:
    """Debit, and credit in one attempt at most."""
    yield from Compute("debit", "post", f"{name} debit")
    yield from ReceiveSignal("approved", bool)
    yield from Compute("credit", "post", f"{name} credit").raises(WorkflowFailed).at_most_once()


def _post(text):
    yield from Compute("post", "post", text)


@durable
def batch(name: str, sizes: list[int], rounds: int = 1) -> Flow[None]:
    """Post groups of entries in parallel, each group after a signal if its size is negative."""
    for number, size in enumerate(sizes):
        if size < 0:
            yield from ReceiveSignal("approved", bool)
        texts = [f"{name} {rounds}.{number}.{each}" for each in range(abs(size))]
        yield from ForEach(f"group{number}", texts, _post)
    if rounds > 1:
        yield from ContinueAsNew(name, sizes, rounds - 1)


class Bank:
    """A database with a ledger, and the list ``wired`` of what a plain activity has done."""

    def __init__(self, url, folder, missing_rows="park", **options):
        self.engine, self.folder = sa.create_engine(url, **options), folder
        self.sql = Transactions(self.engine, outbox=True, missing_rows=missing_rows)
        self.sql.create_table()
        self.query("create table if not exists ledger (entry text)")
        self.wired, self.failing, self.node = [], set(), None

        @activity("post")
        @self.sql.transactional
        def post(connection, text):
            if text in self.failing:
                raise WorkflowFailed("Closed", "the account is closed")
            connection.execute(sa.text("insert into ledger values (:text)"), {"text": text})

        @activity("wire")
        def wire(text):
            self.wired.append(text)

        self.activities, self.workflows = [post, wire], [transfer, once, batch]

    def registry(self):
        """Return the application."""
        return Registry(workflows=self.workflows, activities=self.activities)

    @contextmanager
    def running(self, data="data", **options):
        """Run a node on a data folder."""
        self.data = self.folder / data
        options |= {"data": self.data, "listen": "127.0.0.1:0", "groups": 2}
        with BlockingNode(self.registry(), **options) as self.node:
            yield self.node

    def query(self, sql):
        """Return the first column of a statement's rows."""
        with self.engine.begin() as connection:
            result = connection.exec_driver_sql(sql)
            return result.scalars().all() if result.returns_rows else None

    def ledger(self):
        """Return the entries, sorted."""
        return sorted(self.query("select entry from ledger"))

    def dump(self):
        """Return a function that sets the database back to its present state."""
        tables = [self.sql.table, self.sql._outbox, sa.table("ledger", sa.column("entry"))]
        with self.engine.begin() as connection:
            saved = [connection.execute(each.select()).mappings().all() for each in tables]

        def restore():
            with self.engine.begin() as connection:
                for table, rows in zip(tables, saved, strict=True):
                    connection.execute(table.delete())
                    if rows:
                        connection.execute(table.insert(), [*map(dict, rows)])

        return restore

    def debit(self, name, kind="transfer", **input):
        """Start a transfer, and wait until its history has the debit."""
        self.node.start_run(kind, {"name": name, **input}, id=name)
        until(lambda: len(self.node.history(name).events) > 1)

    def decide(self, name, approved=True):
        """Approve or reject a transfer, and return its view once it has ended or parked."""
        self.node.signal(name, "approved", approved)
        return self.settled(name)

    def settled(self, name):
        """Return the view of a run once it has ended or parked."""
        return until(lambda: (view := self.node.show(name)).status != "running" and view)

    def warnings(self, code="missing_rows"):
        """Return what `doctor` says under a code."""
        return [each for each in self.node.status().warnings if each.code == code]

    def named(self):
        """Return the runs that `doctor` names."""
        return {run for each in self.warnings() for run in re.findall(r"(\S+) \(step", each.text)}

    @property
    def option(self):
        """The option with which a command finds the node."""
        return shlex.join(["--node", str(self.data)])
