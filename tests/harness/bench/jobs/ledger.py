"""What the programs share: the record of each job's times, and the sender's loop."""

import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from random import Random

CALLERS = 4
URL = os.environ.get("DATABASE_URL", "")
ENGINE_URL = URL.replace("://", "+psycopg://")


def note(event, job):
    """Append the present time to the file of an event: ``sent`` or ``started``."""
    with open(event, "a") as file:  # noqa: PTH123
        file.write(f"{job} {time.monotonic()}\n")


def send_on_request(send):
    """Read lines with a range of jobs and the mean pause before each, or 0 for a burst, and send those jobs."""
    random = Random(1)
    with ThreadPoolExecutor(CALLERS) as callers:
        for line in sys.stdin:
            first, end, pause_ms = map(int, line.split())
            calls = []
            for job in range(first, end):
                time.sleep(random.uniform(0.5, 1.5) * pause_ms / 1000)
                calls.append(callers.submit(send, job))
            for each in calls:
                each.result()
