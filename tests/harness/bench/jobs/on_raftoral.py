"""A task that another process starts: through the outbox if ``OUTBOX`` is set, and otherwise over HTTP."""

import os
from pathlib import Path

import ledger
from sqlalchemy import create_engine

from raftoral import BlockingNode, NewRun, Registry, activity, cli
from raftoral.sqlalchemy import Transactions

engine = create_engine(ledger.ENGINE_URL)
sql = Transactions(engine, outbox=True)
HAS_OUTBOX = "OUTBOX" in os.environ


@activity(task=True)
def job(number: int) -> None:
    """Note the start."""
    ledger.note("started", number)


registry = Registry.of(job, sql) if HAS_OUTBOX else Registry.of(job)


def work():
    """Run a node."""
    sql.create_table()
    addresses = ["--listen", "127.0.0.1:0", "--http", "127.0.0.1:0"]
    if HAS_OUTBOX:
        Path("ready").touch()
    else:
        Path("ready").symlink_to("data/node.sock")
    cli.main(["start", "--data", "data", "--app", "on_raftoral:registry", *addresses])


def send():
    """Send jobs."""

    def insert(number):
        with engine.begin() as connection:
            sql.start(connection, job.task, [number])
            ledger.note("sent", number)

    def call(number):
        ledger.note("sent", number)
        node.start(job.task, number)

    def start_many(numbers):
        node.start_many(NewRun(job.task, [each], id=f"job-{each}") for each in numbers)

    def count_ended():
        return sum(each.runs for each in node.count("status") if each.status == "completed")

    if HAS_OUTBOX:
        ledger.send_on_request(insert)
    else:
        with BlockingNode(registry, data="data", role="client") as node:
            ledger.send_on_request(call, start_many, count_ended)
