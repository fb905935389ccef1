"""The helpers of `test_restores.py` that other tests use too."""

from contextlib import contextmanager, nullcontext
from itertools import count

import pytest
import sqlalchemy as sa

from raftoral import (
    BlockingNode,
    CallWorkflow,
    Compute,
    Flow,
    ReceiveSignal,
    Registry,
    Saga,
    UnknownRun,
    WorkflowFailed,
    activity,
    durable,
)
from raftoral.sqlalchemy import Transactions
from raftoral.transactions import relay
from tests.frameworks.urls import new_url
from tests.restoring import as_operator, restore, restore_open
from tests.waiting import until


@durable
def entry(text: str, depth: int = 0) -> Flow[None]:
    """Write an entry, at the bottom of so many children."""
    if depth:
        yield from CallWorkflow("child", entry, text, depth - 1)
    else:
        yield from Compute("post", "post", text).raises(WorkflowFailed)


def transfer(text: str) -> Flow[None]:
    """Write two entries, the second in a grandchild."""
    yield from Compute("debit", "post", f"-{text}").compensate("post", f"undo {text}")
    yield from CallWorkflow("credit", entry, text, 1)


@durable
def account(transfers: int = 1) -> Flow[None]:
    """Make a transfer for each signal."""
    for number in range(transfers):
        text = yield from ReceiveSignal("transfer", str)
        yield from CallWorkflow(f"transfer{number}", saga, text)


@durable
def deposit() -> Flow[None]:
    """Write the entry that a signal names, in a grandchild."""
    yield from CallWorkflow("credit", entry, (yield from ReceiveSignal("transfer", str)), 1)


@durable
def once() -> Flow[None]:
    """Write an entry in one attempt at most."""
    yield from Compute("post", "post", "once").at_most_once()


@durable
def saga(text: str) -> Flow[None]:
    """Make one transfer."""
    yield from Saga(transfer(text))


class Shop:
    """A database, and the clusters that use it one after another."""

    def __init__(self, url, folder):
        self.engine, self._folder, self._numbers = (
            sa.create_engine(url, poolclass=sa.NullPool),
            folder,
            count(),
        )
        self.sql = Transactions(self.engine, outbox=True)
        self.sql.create_table()
        self.query("create table entries (entry text)")
        self.refused = set()
        self.workflows, self.activities = [entry, account, deposit, saga, once], []

        def post(connection, text):
            if text in self.refused:
                raise WorkflowFailed("Closed", "no such account", {"account": text})
            connection.execute(sa.text("insert into entries values (:text)"), {"text": text})

        self._post = post

    def query(self, sql):
        """Return the first column of a statement's rows."""
        with self.engine.begin() as connection:
            result = connection.execute(sa.text(sql))
            return result.scalars().all() if result.returns_rows else None

    def entries(self):
        """Return the entries, sorted."""
        return sorted(self.query("select entry from entries"))

    def states(self):
        """Return the states of the outbox's rows, once none is pending."""
        until(lambda: not self.query("select 1 from raftoral_outbox where state = 'pending'"))
        return self.query("select state from raftoral_outbox order by id")

    @contextmanager
    def node(self, backup=None, data=None, closed=False, **options):
        """Run a new cluster, from a backup if there is one, or the one in ``data`` again.

        If it is left ``closed``, all calls count as an operator's.
        """
        data = data or self._folder / f"data{next(self._numbers)}"
        if backup is not None:
            (restore if closed else restore_open)(backup, data)
        post = activity("post")(self.sql.transactional(self._post))
        registry = Registry(workflows=self.workflows, activities=[post, *self.activities])
        node = BlockingNode(registry, data=data, listen="127.0.0.1:0", groups=2, **options)
        with node, as_operator(node) if closed else nullcontext():
            yield node

    def backup(self, node):
        """Return the file of a new backup."""
        file = self._folder / f"backup{next(self._numbers)}"
        file.write_bytes(b"".join(node.backup()))
        return file


@pytest.fixture
def shop(request, tmp_path, monkeypatch):
    """Return a shop on SQLite, or on the kind of database that the test asks for."""
    monkeypatch.setattr(relay, "POLL_S", 0.02)
    monkeypatch.setattr(relay, "RETRY_S", 0.05)
    monkeypatch.setattr(relay, "REACTION_S", 0.05)
    return Shop(new_url(request, getattr(request, "param", "sqlite")), tmp_path)


def ended(node, run_id):
    """Return a run when it has ended. It may not have started yet."""

    def exists():
        try:
            return node.show(run_id)
        except UnknownRun:
            return None

    until(exists)
    return node.wait(run_id)


def parked(node, run_id):
    """Return a run's reason, once it is parked."""
    until(lambda: node.show(run_id).status != "running")
    assert node.show(run_id).status == "parked"
    return node.show(run_id).reason


def approve(way: str) -> Flow[None]:
    """Debit, wait for an approval, and continue in this way."""
    yield from Compute("debit", "post", "-5").compensate(
        "refund" if way == "plain" else "post", "undo"
    )
    if (yield from ReceiveSignal("approved", bool)) is False:
        raise WorkflowFailed("Rejected")
    if way == "child":
        yield from CallWorkflow("credit", entry, "5")
    elif way != "end":
        yield from Compute("credit", "refund" if way == "plain" else "post", "5")


@durable
def approval(way: str) -> Flow[None]:
    """Make a transfer that needs an approval."""
    yield from ReceiveSignal("start")
    yield from Saga(approve(way))


def post(text):
    """Return the step that writes an entry, and has it as its key."""
    return Compute(text, "post", text)
