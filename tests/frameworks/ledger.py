"""The application of the ledger drill: `python -m tests.frameworks.ledger node ...` or `order FIRST LAST`.

It works in the current folder, on the database in LEDGER_URL. A node that finds the file `kill` dies after its next
commit, and one that finds `freeze` stops inside its next transaction.
"""

import os
import signal
import sys
import threading
from contextlib import contextmanager, suppress
from pathlib import Path

import sqlalchemy as sa

from raftoral import (
    BlockingNode,
    CallWorkflow,
    Compute,
    Flow,
    Interceptor,
    Registry,
    Saga,
    activity,
    durable,
)
from raftoral.runtime.execution.driver.fences import Fences
from raftoral.runtime.transactions.restored_paths import RestoredPaths, Verdict
from raftoral.runtime.transactions.restored_sagas import RestoredSagas
from raftoral.sqlalchemy import Transactions

ACCOUNTS = 50

engine = sa.create_engine(os.environ.get("LEDGER_URL", "sqlite://"))
sql = Transactions(engine, outbox=True)


def obey(name, number):
    """Send this process a signal if it is the first to find the file."""
    with suppress(FileNotFoundError):
        Path(name).rename(f"{name}-{os.getpid()}")
        os.kill(os.getpid(), number)


class Closed(Exception):
    """The account takes no credit."""


@activity("post")
@sql.transactional
def post(connection: sa.Connection, transfer: int, kind: str, account: int, cents: int) -> None:
    """Change a balance and write its entry. Nothing in the schema prevents a second one."""
    values = {"transfer": transfer, "kind": kind, "account": account, "cents": cents}
    change = "update accounts set balance = balance + :cents where id = :account returning closed"
    if connection.scalar(sa.text(change), values) and kind == "credit":
        raise Closed
    connection.execute(
        sa.text("insert into entries values (:transfer, :kind, :account, :cents)"), values
    )
    obey("freeze", signal.SIGSTOP)


def posting(transfer: int, kind: str, account: int, cents: int) -> Compute[None]:
    """Return a step with its compensation. It outlasts a restart of the database."""
    step = Compute(kind, post, transfer, kind, account, cents).timeout("20s")
    step = step.raises(Closed).retry(30, longest="1s", never=Closed)
    return step.compensate(post, transfer, f"undo {kind}", account, -cents)


@durable
def credit(transfer: int, account: int, cents: int) -> Flow[None]:
    """Credit an account."""
    yield from Saga(posting(transfer, "credit", account, cents))


def move(transfer: int, source: int, target: int, cents: int) -> Flow[None]:
    """Debit one account, and let a child credit the other."""
    yield from posting(transfer, "debit", source, -cents)
    yield from CallWorkflow("credit", credit, transfer, target, cents)


@durable
def transfer(number: int, source: int, target: int, cents: int) -> Flow[None]:
    """Move money, or nothing."""
    yield from Saga(move(number, source, target, cents))


class Killer(Interceptor):
    """Kills the node between the commit in the database and that in the cluster."""

    @contextmanager
    def activity(self, attempt):
        """Surround the attempt."""
        yield
        obey("kill", signal.SIGKILL)


def order(first, last):
    """Order transfers, each in a transaction, and die right after the last commit. Some are rolled back first."""
    for number in range(first, last + 1):
        for commits in (True,) if number % 10 else (False, True):
            with engine.connect() as connection:
                connection.execute(sa.text(f"insert into transfers values ({number})"))
                arguments = [number, number % ACCOUNTS, number * 7 // 3 % ACCOUNTS, number]
                sql.start(
                    connection, transfer, arguments, id=f"transfer-{number}" if commits else None
                )
                if commits:
                    connection.commit()
    os.kill(os.getpid(), signal.SIGKILL)


def serve(data, listen, *peers):
    """Run a node."""
    if os.environ.get("LEDGER_FENCE") == "off":
        Fences.applies = lambda *_: False
        RestoredSagas.reason_to_withhold = lambda *_: None
        RestoredPaths.check = lambda *_: Verdict()
    registry = Registry(workflows=[transfer, credit], activities=[post], interceptors=[Killer()])
    BlockingNode(registry, data=data, listen=listen, join=peers, groups=3, takeover_after=5).start()
    Path(f"ready-{os.getpid()}").touch()
    threading.Event().wait()


if __name__ == "__main__":
    if sys.argv[1] == "order":
        order(*map(int, sys.argv[2:]))
    else:
        serve(*sys.argv[2:])
