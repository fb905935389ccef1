"""`make bench RIVALS=1`: the same ten steps on Raftoral, Restate and DBOS; writes the table of docs/comparison.md.

Needs npm, ``unshare``, ``ip`` and the programs of a PostgreSQL server. All systems listen on loopback only, sync to
the disk of ``TMPDIR``, and send no telemetry.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import contextmanager
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING, Any

from tests.bench.processes import free_port
from tests.bench.ten import environment, figures_of

if TYPE_CHECKING:
    from collections.abc import Iterator

RESTATE = "@restatedev/restate-server@1.8.1"
PACKAGES = ("restate-sdk==1.5.5", "hypercorn", "aiohttp", "dbos==3.9.0", "psycopg[binary]")
FOLDER = Path("build/rivals")
PAGE = Path("docs/comparison.md")
MARK = "<!-- make bench RIVALS=1 -->\n"
ROWS = (("Raftoral", 3), ("Restate", 3), ("Raftoral", 1), ("Restate", 1), ("DBOS", 1))


def restate_server() -> Path:
    """Return the program of Restate. The scripts of its npm package, which report the download, are not run."""
    folder = FOLDER.absolute() / RESTATE.rpartition("/")[2]
    program = "node_modules/@restatedev/restate-server-*/bin/restate-server"
    if not [*folder.glob(program)]:
        if not shutil.which("npm"):
            sys.exit("this needs npm, which comes with Node.js")
        options = ["--silent", "--ignore-scripts", "--no-audit", "--no-fund"]
        subprocess.run(["npm", "install", *options, "--prefix", str(folder), RESTATE], check=True)
    return next(folder.glob(program))


def postgres_programs() -> Path:
    """Return the folder with ``initdb`` and ``postgres``."""
    initdb = shutil.which("initdb") or max(
        Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None
    )
    if initdb is None:
        sys.exit("this needs the programs of a PostgreSQL server: apt-get install postgresql")
    return Path(initdb).resolve().parent


@contextmanager
def postgres(programs: Path) -> Iterator[str]:
    """Yield the URL of a new server. Its defaults sync each commit."""
    user, port = "postgres" if os.getuid() == 0 else None, str(free_port())  # It refuses root.
    with tempfile.TemporaryDirectory() as data:
        if user:
            shutil.chown(data, user)
        options: dict[str, Any] = {"user": user, "cwd": data, "stdout": subprocess.DEVNULL}
        initdb = [str(programs / "initdb"), "-D", data, "-U", "bench", "-A", "trust", "-E", "UTF8"]
        subprocess.run(initdb, check=True, **options)
        address = ["-h", "127.0.0.1", "-p", port]
        command = [str(programs / "postgres"), "-D", data, *address, "-k", ""]
        with subprocess.Popen(command, stderr=subprocess.DEVNULL, **options) as server:
            try:
                while subprocess.call([programs / "pg_isready", "-q", *address]):
                    if server.poll() is not None:
                        sys.exit(f"PostgreSQL does not start: {' '.join(command)}")
                    time.sleep(0.1)
                yield f"postgresql://bench@127.0.0.1:{port}/postgres"
            finally:
                server.send_signal(signal.SIGINT)


def table(seen: dict[tuple[str, int], list[Any]], seconds: float) -> str:
    """Return the medians as Markdown."""
    lines = [
        "| | one after the other, median | steps a second, 100 in flight | range |",
        "| --- | ---: | ---: | ---: |",
    ]
    rates = {row: [each["steps_per_s"] for each in rounds] for row, rounds in seen.items()}
    for (system, nodes), rounds in seen.items():
        setup = "PostgreSQL" if system == "DBOS" else f"{nodes} node{'s' * (nodes > 1)}"
        latency, rate = median(each["median_ms"] for each in rounds), rates[system, nodes]
        lines.append(
            f"| {system} {rounds[0]['version']}, {setup} | {latency:.1f} ms | {median(rate):,.0f} "
            f"| {min(rate):,.0f} to {max(rate):,.0f} |"
        )
    one, three = (median(rates["Raftoral", n]) / median(rates["Restate", n]) for n in (1, 3))
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    machine = f"{len(os.sched_getaffinity(0))} cores" + (f" ({model[1]})" if model else "")
    return "\n".join(lines) + (
        f"\n\nRaftoral does {one:.1f} times the steps a second of Restate on one node, "
        f"and {three:.1f} times on three.\n"
        f"Medians of {len(rounds)} rounds of {seconds:g} s, in turn, on {machine}.\n"
    )


def main() -> None:
    """Measure, print the table, and put it into the documentation."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=4)
    parser.add_argument("--no-write", action="store_true", help=f"leave {PAGE} as it is")
    args = parser.parse_args()
    programs, server = postgres_programs(), restate_server()
    python = environment(FOLDER / "venv", *PACKAGES)

    def measure(system: str, nodes: int) -> Any:
        if system == "Raftoral":
            return figures_of(sys.executable, "raftoral", nodes, args.seconds)
        if system == "Restate":
            return figures_of(python, "restate", nodes, args.seconds, RESTATE_SERVER=str(server))
        with postgres(programs) as url:
            return figures_of(python, "dbos", nodes, args.seconds, DATABASE_URL=url)

    seen: dict[tuple[str, int], list[Any]] = {row: [] for row in ROWS}
    for number in range(args.rounds):
        for row in reversed(ROWS) if number % 2 else ROWS:
            seen[row].append(measure(*row))
            print(f"round {number + 1}: {row[0]} on {row[1]}: {seen[row][-1]}", flush=True)
    print(text := table(seen, args.seconds))
    if not args.no_write:
        before, _, after = PAGE.read_text().split(MARK)
        PAGE.write_text(MARK.join([before, f"\n{text}\n", after]))


if __name__ == "__main__":
    main()
