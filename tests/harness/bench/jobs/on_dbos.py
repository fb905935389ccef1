"""A workflow without steps on a queue of DBOS. A step would cost another commit."""

import threading
from pathlib import Path

import ledger
from dbos import DBOS, DBOSClient
from sqlalchemy import create_engine

POLL_S = 0.05
"""The default of 1 s would decide the delay."""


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

    ledger.send_on_request(enqueue)
