"""The helpers of `test_fences.py` that other tests use too."""

import threading
from contextlib import contextmanager

import pytest
import sqlalchemy as sa

from raftoral import (
    Compute,
    Flow,
    Registry,
    Saga,
    WorkflowFailed,
    activity,
    durable,
)
from raftoral.sqlalchemy import Transactions
from raftoral.transactions import abandoned
from tests.waiting import until


def debit(limit: str) -> Flow[None]:
    """Post an entry within a limit of that kind, and fail afterwards if the limit is `later`."""
    step = Compute("debit", "post", -30).compensate("post", 30)
    match limit:
        case "timeout":
            step = step.timeout("100ms").retry(1)
        case "deadline":
            step = step.deadline("300ms").retry(9)
        case "attempt":
            step = step.retry(1)
        case "once":
            step = step.at_most_once()
        case "once in time":
            step = step.timeout("100ms").at_most_once()
    yield from step
    if limit == "later":
        raise WorkflowFailed("Later")


@durable
def pay(limit: str) -> Flow[None]:
    """Debit in a saga."""
    yield from Saga(debit(limit))


@durable
def plain(attempts: int = 1, timeout: str = "60s") -> Flow[None]:
    """Post an entry without a saga."""
    yield from (
        Compute("debit", "post", -30).timeout(timeout).retry(attempts, first="1ms", longest="50ms")
    )


class Bank:
    """A table of entries. ``inside`` is called in each transaction, after its insert."""

    def __init__(self, url, **options):
        self.engine = sa.create_engine(url, **options)
        self.outside = sa.create_engine(url, poolclass=sa.NullPool)
        self.sql = Transactions(self.engine)
        self.sql.create_table()
        self.query("create table entries (cents integer)")
        self.calls, self.exits, self.release = [], [], threading.Event()
        self.inside = lambda: None

        def post(connection, cents):
            self.calls.append(cents)
            connection.execute(sa.text("insert into entries values (:cents)"), {"cents": cents})
            return self.inside()

        self.post = self.sql.transactional(post)
        self.registry = Registry(workflows=[pay, plain], activities=[activity("post")(self.post)])

    def hang_once(self):
        """Keep the first transaction open until the test ends or releases it."""
        self.inside = lambda: len(self.calls) == 1 and self.release.wait(60) and None

    def query(self, sql):
        """Return the first column of a statement's rows."""
        with self.outside.begin() as connection:
            result = connection.execute(sa.text(sql))
            return result.scalars().all() if result.returns_rows else None

    def bars(self):
        """Return the steps that are barred."""
        return self.query("select step from raftoral_results where result is null and run_id <> ''")

    def finish(self):
        """Let the first attempt go on, and return the entries once it has ended."""
        self.release.set()
        until(lambda: not abandoned._open)
        return self.query("select cents from entries")


@contextmanager
def unreachable(bank, after_commit=False):
    """Refuse all connections, from now on or from the next commit, whose response is then lost."""
    is_down = [not after_commit]

    def refuse(*_):
        if is_down[0]:
            raise ConnectionRefusedError

    def lose_response(connection):
        connection.commit()
        is_down[0] = True
        raise ConnectionResetError

    sa.event.listen(bank.engine, "do_connect", refuse)
    with pytest.MonkeyPatch.context() as patch:
        if after_commit:
            patch.setattr(bank.engine.dialect, "do_commit", lose_response)
        yield
    is_down[0] = False
