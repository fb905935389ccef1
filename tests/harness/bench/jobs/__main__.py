"""Writes the tables of short jobs in docs/start/comparison.md. It needs PostgreSQL, and Valkey or Redis."""

import argparse
import os
import shutil
import signal
import subprocess
import sys
import time
from collections import defaultdict
from contextlib import ExitStack, suppress
from functools import partial
from importlib.metadata import version
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from tests.harness.bench import rivals
from tests.harness.bench.jobs.ledger import CALLERS, CHUNK, IN_BULK
from tests.harness.bench.processes import free_port
from tests.harness.bench.ten import environment
from tests.waiting import until

MARK = "<!-- python -m tests.harness.bench.jobs -->\n"
BULK_MARK = "<!-- python -m tests.harness.bench.jobs --only bulk -->\n"
VERSIONS = {
    "django-tasks-db": "0.13.0",
    "procrastinate": "3.10.0",
    "dbos": "3.9.0",
    "celery[redis]": "5.7.0",
}
REUSE = {"CONN_MAX_AGE": "600"}
ROWS = {
    "Raftoral, a task over HTTP": ("raftoral", {}),
    f"Raftoral, a task over HTTP, {rivals.NEWEST}": ("raftoral", {}),
    "Raftoral, a task through the outbox": ("raftoral", {"OUTBOX": "1"}),
    "Raftoral, a task of Django with one query": ("django", {}),
    "Raftoral, a task of Django with one query, `CONN_MAX_AGE`": ("django", REUSE),
    "django-tasks-db, the same task": ("django", {"TASKS_DB": "1"}),
    "django-tasks-db, the same task, `CONN_MAX_AGE`": ("django", {"TASKS_DB": "1", **REUSE}),
    "Procrastinate, 4 jobs at once": ("procrastinate", {}),
    "DBOS, a queue that is polled every 50 ms": ("dbos", {}),
    "Celery, 4 processes, nothing synced to disk": ("celery", {}),
    "Celery, 4 processes, results, late acknowledgements, synced broker": (
        "celery",
        {"DURABLE": "1"},
    ),
}
"""The program of each row, and its variables."""
BULK_ROWS = {
    "Raftoral, `start_many`": ("raftoral", {}),
    f"Raftoral, `start_many`, {rivals.NEWEST}": ("raftoral", {}),
    "Procrastinate, `batch_defer`, 4 jobs at once": ("procrastinate", {}),
    "DBOS, `dbos.enqueue_workflow` in SQL": ("dbos", {}),
    "Celery, 4 processes, results, late acknowledgements, synced broker": (
        "celery",
        {"DURABLE": "1"},
    ),
}
"""Each of these syncs a job and its end."""
BULK = 10_000
COLUMNS = ("ms until a single job starts", "jobs a second", "ms of CPU time a job")
WARM_UP, BURST, BURSTS, SINGLES, PAUSE_MS = 40, 400, 3, 30, 200
SETTLE_S = 0.3
"""The time for a worker to record its last jobs."""


def descendants_cpu_ms():
    """Return the CPU time of all processes below this one, with that of their ended children."""
    children, ticks = defaultdict(list), {}
    for path in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):
            pid, fields = int(path.parent.name), path.read_text().rpartition(")")[2].split()
            children[int(fields[1])].append(pid)
            ticks[pid] = sum(map(int, fields[11:15]))

    def below(pid):
        return sum(ticks[child] + below(child) for child in children[pid])

    return 1000 * below(os.getpid()) / os.sysconf("SC_CLK_TCK")


class System:
    """A new database, a worker and a sender, until ``stack`` closes."""

    def __init__(self, stack, python, program, variables):
        self._folder, self._count = Path(stack.enter_context(TemporaryDirectory())), 0
        self._processes = []
        log = stack.enter_context((self._folder / "log").open("w"))
        env = {name: text for name, text in os.environ.items() if not name.startswith("RAFTORAL_")}
        env |= variables | {"PYTHONPATH": str(Path(__file__).parent)}
        env["DATABASE_URL"] = stack.enter_context(rivals.postgres(rivals.postgres_programs()))
        (self._folder / "started").touch()
        for role in ("work", "send"):
            process = subprocess.Popen(
                [python, "-c", f"import on_{program}; on_{program}.{role}()"],
                cwd=self._folder,
                env=env,
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                text=True,
                start_new_session=True,
            )
            self._processes.append(stack.enter_context(process))
            stack.callback(os.killpg, process.pid, signal.SIGKILL)
            self._wait((self._folder / "ready").exists)

    def _wait(self, condition):
        def holds():
            is_running = all(each.poll() is None for each in self._processes)
            assert is_running, (self._folder / "log").read_text()[-4000:]
            return condition()

        until(holds, 300)

    def send(self, count, pause_ms=0):
        """Send jobs, and return when each was sent and when it started. Each must start once."""
        first, self._count = self._count, self._count + count
        print(first, self._count, pause_ms, file=self._processes[-1].stdin, flush=True)
        self._wait(lambda: (self._folder / "started").read_text().count("\n") >= self._count)
        time.sleep(SETTLE_S)
        return self._times("sent")[first:], self._times("started")[first:]

    def send_in_bulk(self, count):
        """Send jobs in the system's best way, and return the seconds until all have ended. Each must start once."""
        first, self._count = self._count, self._count + count
        seconds = self._folder / "bulks"
        seconds.write_text("")
        print(first, self._count, IN_BULK, file=self._processes[-1].stdin, flush=True)
        self._wait(lambda: seconds.read_text().endswith("\n"))
        self._times("started")
        return float(seconds.read_text())

    def _times(self, event):
        lines = map(str.split, (self._folder / event).read_text().splitlines())
        jobs, times = zip(*sorted((int(job), float(at)) for job, at in lines), strict=True)
        assert jobs == tuple(range(self._count)), f"a job was not {event} exactly once"
        return times


def measure(system):
    """Return the cells of a row."""
    system.send(WARM_UP)
    rates, costs = [], []
    for _ in range(BURSTS):
        before = descendants_cpu_ms()
        sent, started = system.send(BURST)
        costs.append((descendants_cpu_ms() - before) / BURST)
        rates.append(BURST / (max(started) - min(sent)))
    delays = [1000 * (end - at) for at, end in zip(*system.send(SINGLES, PAUSE_MS), strict=True)]
    return [rivals.spread(delays, ",.0f"), rivals.spread(rates, ",.0f"), f"{median(costs):.1f}"]


def measure_bulk(system, count):
    """Return the jobs a second and the CPU time of a job."""
    system.send_in_bulk(WARM_UP)
    before = descendants_cpu_ms()
    seconds = system.send_in_bulk(count)
    return count / seconds, (descendants_cpu_ms() - before) / count


def bulk_figures(measured, count):
    """Return the table of jobs in bulk, and its method."""
    best = max(rate for title, (rate, _) in measured.items() if not title.startswith("Raftoral"))
    rows = [
        [title, f"{rate:,.0f}", f"{rate / best:.2f}", f"{cost:.1f}"]
        for title, (rate, cost) in measured.items()
    ]
    columns = ("jobs a second", "divided by the best peer", "ms of CPU time a job")
    return (
        f"{rivals.table(f'{count:,} jobs in bulk', rows, columns)}\n"
        f"One run on {rivals.machine()}, from the first call in another process until the end of each job is stored.\n"
        f"Procrastinate and DBOS commit {CHUNK} jobs at a time.\n"
        f"Celery has no call that stores many, so {CALLERS} threads send.\n"
    )


def method():
    """Describe the measurement."""
    versions = ", ".join(f"{name.partition('[')[0]} {number}" for name, number in VERSIONS.items())
    return (
        f"Medians and ranges on {rivals.machine()}, with one node or worker, and one process that sends.\n"
        "Django's task looks up one primary key with the ORM, and the other jobs are empty.\n"
        "The synced broker has `appendfsync always`.\n"
        f"The delay counts from just before the commit or the call, for {SINGLES} jobs at random times.\n"
        f"The other figures are from {BURSTS} bursts of {BURST} jobs, which {CALLERS} threads commit one by one.\n"
        "The CPU time is that of all processes: the sender, the worker, and PostgreSQL or the broker.\n"
        f"The versions are Raftoral {version('raftoral')}, Django {version('django')}, {versions}.\n"
    )


def main():
    """Measure each row, print the table, and put it into the documentation."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--no-write", action="store_true", help="leave the documentation as it is")
    parser.add_argument("--only", choices=("single", "bulk"), help="measure one of the tables")
    parser.add_argument("--jobs", type=int, default=BULK, help="the number of jobs in bulk")
    args = parser.parse_args()
    if not (broker := shutil.which("valkey-server") or shutil.which("redis-server")):
        sys.exit("this needs valkey-server or redis-server: apt-get install redis-server")
    shared = {
        name: version(name) for name in ("django", "django-tasks", "psycopg-binary", "psycopg")
    }
    pins = (f"{name}=={number}" for name, number in (VERSIONS | shared).items())
    with_rivals = environment(rivals.FOLDER / "jobs", *pins)
    addresses = {"BROKER": broker, "BROKER_PORT": str(free_port())}

    def each_row(rows, measure):
        for title, (program, variables) in rows.items():
            if title.endswith(rivals.NEWEST):
                python = rivals.newest_python()
            else:
                python = sys.executable if title.startswith("Raftoral") else with_rivals
            with ExitStack() as stack:
                cells = measure(System(stack, python, program, variables | addresses))
            print(title, *cells, sep=" | ", flush=True)
            yield title, cells

    texts = {}
    if args.only != "bulk":
        rows = [[title, *cells] for title, cells in each_row(ROWS, measure)]
        texts[MARK] = f"{rivals.table('a job of one step', rows, COLUMNS)}\n{method()}"
    if args.only != "single":
        measured = dict(each_row(BULK_ROWS, partial(measure_bulk, count=args.jobs)))
        texts[BULK_MARK] = bulk_figures(measured, args.jobs)
    print("", *texts.values(), sep="\n")
    if not args.no_write:
        for mark, figures in texts.items():
            rivals.PAGE.write_text(rivals.with_figures(rivals.PAGE.read_text(), figures, mark))


if __name__ == "__main__":
    main()
