"""The delay of an urgent task of Django after a bulk of others, on PostgreSQL."""

import argparse
import os
import random
import statistics
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import django

from tests.frameworks import postgres
from tests.waiting import until

SETTINGS = """
SECRET_KEY = "benchmark"
INSTALLED_APPS = ["raftoral.django"]
DATABASES = {{"default": {database!r}}}
RAFTORAL = {{"data": "data", "listen": "127.0.0.1:0", "purge_after": "7d"}}
TASKS = {{"default": {{"BACKEND": "raftoral.django.tasks.Backend"}}}}
"""
JOBS = """
import time
import django
if django.VERSION >= (6, 0):
    from django.tasks import task
else:
    from django_tasks import task

@task
def note(ledger):
    with open(ledger, "a") as file:
        file.write(f"{time.time():.4f}\\n")
"""
SAMPLES = 20


def starts(ledger):
    """Return the times at which the tasks of a ledger have started."""
    return [*map(float, ledger.read_text().split())] if ledger.exists() else []


@contextmanager
def worker():
    """Run a node."""
    command = [sys.executable, "-m", "django", "raftoral", "start"]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            yield process
        finally:
            process.kill()


def delays_ms(task, ledger, count):
    """Return the time from each `enqueue` to its start, at random moments."""
    found = []
    for number in range(count):
        time.sleep(random.random())
        enqueued_at = time.time()
        task.enqueue(str(ledger))
        until(lambda: len(starts(ledger)) > number, 600)  # noqa: B023
        found.append(1000 * (starts(ledger)[-1] - enqueued_at))
    return found


def enqueue_all(task, ledger, count):
    """Commit many tasks at once, and return the time of the commit."""
    from django.db import transaction

    with transaction.atomic():
        for _ in range(count):
            task.enqueue(str(ledger))
    return time.time()


def spread(values, digits=0):
    """Format a median with its range."""
    median, least, most = statistics.median(values), min(values), max(values)
    return f"{median:,.{digits}f} ({least:,.{digits}f} to {most:,.{digits}f})"


def measure(task, backlog):
    """Print the delays."""
    with worker():
        delays_ms(task, Path("warm"), 1)
        enqueue_all(task.using(priority=-100), Path("bulk"), backlog)
        urgent = delays_ms(task.using(priority=100), Path("urgent"), SAMPLES)
        left = backlog - len(starts(Path("bulk")))
        print(f"urgent after {backlog:,} tasks: {spread(urgent)} ms; {left:,} still wait")


def main():
    """Measure in a new project."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--backlog", type=int, default=20_000)
    backlog = parser.parse_args().backlog
    postgres.Postgres.syncs = True
    with TemporaryDirectory() as folder, postgres.running() as server:
        database = {"ENGINE": "django.db.backends.postgresql", "NAME": server.new_database()}
        database |= {"HOST": "127.0.0.1", "PORT": server.port, "USER": "test"}
        os.chdir(folder)
        Path("bench_settings.py").write_text(SETTINGS.format(database=database))
        Path("bench_jobs.py").write_text(JOBS)
        sys.path.insert(0, folder)
        os.environ["DJANGO_SETTINGS_MODULE"] = "bench_settings"
        subprocess.run([sys.executable, "-m", "django", "migrate", "-v0"], check=True)
        django.setup()
        from bench_jobs import note

        measure(note, backlog)


if __name__ == "__main__":
    main()
