"""A task of Celery. Its broker keeps tasks in memory, and no result is stored."""

import os
import subprocess
from pathlib import Path

import ledger
from celery import Celery, signals

PORT = os.environ["BROKER_PORT"]
app = Celery(broker=f"redis://127.0.0.1:{PORT}")


@app.task
def job(number):
    """Note the start."""
    ledger.note("started", number)


def work():
    """Run the broker and a worker."""
    subprocess.Popen([os.environ["BROKER"], "--bind", "127.0.0.1", "--port", PORT])
    signals.worker_ready.connect(lambda **_: Path("ready").touch(), weak=False)
    app.worker_main(["worker", f"--concurrency={ledger.CALLERS}"])


def send():
    """Send jobs."""

    def delay(number):
        ledger.note("sent", number)
        job.delay(number)

    ledger.send_on_request(delay)
