"""A job of Procrastinate."""

from pathlib import Path

import ledger
from procrastinate import App, PsycopgConnector

app = App(connector=PsycopgConnector(conninfo=ledger.URL))


@app.task
def job(number):
    """Note the start."""
    ledger.note("started", number)


def work():
    """Run a worker."""
    with app.open():
        app.schema_manager.apply_schema()
    Path("ready").touch()
    app.run_worker(concurrency=ledger.CALLERS)


def send():
    """Send jobs."""

    def defer(number):
        ledger.note("sent", number)
        job.defer(number=number)

    with app.open():
        ledger.send_on_request(defer)
