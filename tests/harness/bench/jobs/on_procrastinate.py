"""A job of Procrastinate."""

from itertools import batched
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

    def defer_many(numbers):
        for chunk in batched(numbers, ledger.CHUNK, strict=False):
            job.batch_defer(*({"number": each} for each in chunk))

    def count_ended():
        query = "select count(*) from procrastinate_jobs where status = 'succeeded'"
        return app.connector.get_sync_connector().execute_query_one(query)["count"]

    with app.open():
        ledger.send_on_request(defer, defer_many, count_ended)
