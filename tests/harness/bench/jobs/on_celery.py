"""A task of Celery. Its broker keeps tasks in memory, and no result is stored.

With ``DURABLE``, results are stored, a task is acknowledged after its end, and the broker syncs each write.
"""

import math
import os
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import ledger
from celery import Celery, signals

PORT = os.environ["BROKER_PORT"]
URL = f"redis://127.0.0.1:{PORT}"
IS_DURABLE = "DURABLE" in os.environ
app = Celery(broker=URL, backend=URL if IS_DURABLE else None)
app.conf.task_acks_late = IS_DURABLE


@app.task
def job(number):
    """Note the start."""
    ledger.note("started", number)


def work():
    """Run the broker and a worker."""
    syncs = ["--appendonly", "yes", "--appendfsync", "always"] if IS_DURABLE else []
    subprocess.Popen([os.environ["BROKER"], "--bind", "127.0.0.1", "--port", PORT, *syncs])
    signals.worker_ready.connect(lambda **_: Path("ready").touch(), weak=False)
    app.worker_main(["worker", f"--concurrency={ledger.CALLERS}"])


def send():
    """Send jobs."""

    def delay(number):
        ledger.note("sent", number)
        job.delay(number)

    def publish(numbers):
        with app.producer_or_acquire() as producer:
            for each in numbers:
                job.apply_async([each], producer=producer)

    def publish_many(numbers):
        """Each job is a command of the broker, and those of several connections share a sync."""
        with ThreadPoolExecutor(ledger.CALLERS) as threads:
            [*threads.map(publish, (numbers[n :: ledger.CALLERS] for n in range(ledger.CALLERS)))]

    def count_ended():
        return len(app.backend.client.keys("celery-task-meta-*")) if IS_DURABLE else math.inf

    ledger.send_on_request(delay, publish_many, count_ended)
