"""The application of `test_disk_drill.py`. Its database is SCHOOL_URL, and its provider the file `provider`."""

import os
from pathlib import Path

import sqlalchemy as sa

from raftoral import Compute, Flow, ReceiveSignal, Registry, activity, current_attempt, durable
from raftoral.sqlalchemy import Transactions

engine = sa.create_engine(os.environ.get("SCHOOL_URL", "sqlite://"))
sql = Transactions(engine, outbox=True)


@activity("provider", idempotent=True)
def provider(what: str) -> None:
    """Record a call with its key."""
    with Path("provider").open("a") as file:
        file.write(f"{current_attempt().idempotency_key}\t{what}\n")


@activity("book")
@sql.transactional
def book(connection: sa.Connection, entry: str) -> None:
    """Write an entry. Nothing in the schema prevents a second one."""
    connection.execute(sa.text("insert into books values (:entry)"), {"entry": entry})


def call_and_book(entry: str) -> Flow[None]:
    """Call the provider, and book that."""
    yield from Compute(None, provider, entry).idempotency_key(entry)
    yield from Compute(None, book, entry)


@durable
def enrolment(student: int) -> Flow[None]:
    """Take a deposit, and then the rest or a refund."""
    yield from call_and_book(f"deposit {student}")
    choice = yield from ReceiveSignal("choice", str).timeout("1d")
    yield from call_and_book(f"{choice} {student}")


@durable
def reminder(student: int) -> Flow[None]:
    """Send one mail."""
    yield from call_and_book(f"reminder {student}")


registry = Registry(workflows=[enrolment, reminder], activities=[provider, book])
