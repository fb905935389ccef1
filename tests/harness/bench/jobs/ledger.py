"""What the programs share: the record of each job's times, and the sender's loop."""

import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random

CALLERS = 4
IN_BULK = -1
CHUNK = 500
"""How many jobs in bulk share a transaction, so that a worker starts before the last is stored."""
URL = os.environ.get("DATABASE_URL", "")
ENGINE_URL = URL.replace("://", "+psycopg://")


def note(event, job):
    """Append the present time to the file of an event: ``sent`` or ``started``."""
    with open(event, "a") as file:  # noqa: PTH123
        file.write(f"{job} {time.monotonic()}\n")


def send_on_request(send, send_many=None, count_ended=None):
    """Read lines with a range of jobs and the mean pause before each, or 0 for a burst, and send those jobs.

    With the pause `IN_BULK`, they go to ``send_many``. ``count_ended`` asks the system how many ends it has stored.
    """
    random = Random(1)
    with ThreadPoolExecutor(CALLERS) as callers:
        for line in sys.stdin:
            first, end, pause_ms = map(int, line.split())
            if pause_ms == IN_BULK:
                _send_in_bulk(range(first, end), send_many, count_ended)
                continue
            calls = []
            for job in range(first, end):
                time.sleep(random.uniform(0.5, 1.5) * pause_ms / 1000)
                calls.append(callers.submit(send, job))
            for each in calls:
                each.result()


def _send_in_bulk(jobs, send_many, count_ended):
    """Send jobs, wait until all have ended, and append the seconds to the file ``bulks``."""
    began = time.monotonic()
    send_many(jobs)
    # The file first, since asking the system would slow it down.
    while Path("started").read_bytes().count(b"\n") < jobs.stop or count_ended() < jobs.stop:
        time.sleep(0.05)
    with Path("bulks").open("a") as file:
        file.write(f"{time.monotonic() - began}\n")
