"""A workflow without steps on a queue of DBOS. A step would cost another commit."""

import threading
from itertools import batched
from pathlib import Path

import ledger
from dbos import DBOS, DBOSClient
from sqlalchemy import create_engine, text

POLL_S = 0.05
"""The default of 1 s would decide the delay."""
ENQUEUE = """
select dbos.enqueue_workflow('job', 'jobs', array[to_json(number)])
from generate_series(cast(:first as integer), cast(:last as integer)) number
"""
"""Its clients have no call for many workflows, but its schema has this function."""
ENDED = "select count(*) from dbos.workflow_status where status = 'SUCCESS'"


@DBOS.workflow(name="job")
def job(number):
    """Note the start."""
    ledger.note("started", number)


def work():
    """Serve the queue."""
    DBOS(config={"name": "jobs", "system_database_url": ledger.URL, "enable_otlp": False})
    DBOS.launch()
    DBOS.register_queue("jobs", polling_interval_sec=POLL_S)
    Path("ready").touch()
    threading.Event().wait()


def send():
    """Send jobs."""
    engine, client = create_engine(ledger.ENGINE_URL), DBOSClient(system_database_url=ledger.URL)
    target = {"queue_name": "jobs", "workflow_name": "job"}

    def enqueue(number):
        with engine.begin() as connection:
            client.enqueue_in_transaction(connection, target, number)
            ledger.note("sent", number)

    def enqueue_many(numbers):
        for chunk in batched(numbers, ledger.CHUNK, strict=False):
            with engine.begin() as connection:
                connection.execute(text(ENQUEUE), {"first": chunk[0], "last": chunk[-1]})

    def count_ended():
        with engine.begin() as connection:
            return connection.scalar(text(ENDED))

    ledger.send_on_request(enqueue, enqueue_many, count_ended)
