"""`make bench RIVALS=1`: the same ten steps on Raftoral, Restate and DBOS.

Writes the figures of docs/start/comparison.md and of the README.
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

from tests.harness.bench.processes import free_port
from tests.harness.bench.ten import environment, figures_of

if TYPE_CHECKING:
    from collections.abc import Iterator

RESTATE = "@restatedev/restate-server@1.8.1"
PACKAGES = ("restate-sdk==1.5.5", "hypercorn", "aiohttp", "dbos==3.9.0", "psycopg[binary]")
FOLDER = Path("build/rivals")
PAGE = Path("docs/start/comparison.md")
README = Path("README.md")
MARK = "<!-- make bench RIVALS=1 -->\n"
ROWS = (("Raftoral", 3), ("Restate", 3), ("Raftoral", 1), ("Restate", 1), ("DBOS", 1))
FIGURES = ("median_ms", "steps_per_s")
ROUNDS = 7
"""The fewest rounds whose figures are written into the documentation."""

Rounds = dict[tuple[str, int], list[Any]]
"""The figures of each round, by system and number of nodes."""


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


def spread(values: list[float], form: str) -> str:
    """Return the median, with the range in parentheses."""
    return f"{median(values):{form}} ({min(values):{form}} to {max(values):{form}})"


def ratios(seen: Rounds, rival: str, nodes: int, figure: str) -> list[float]:
    """Return Raftoral's figure divided by the rival's, for each round, since the machine's speed drifts."""
    pairs = zip(seen["Raftoral", nodes], seen[rival, nodes], strict=True)
    return [ours[figure] / theirs[figure] for ours, theirs in pairs]


def machine() -> str:
    """Return the number and the model of the cores."""
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    return f"{len(os.sched_getaffinity(0))} cores" + (f" ({model[1]})" if model else "")


def tables(seen: Rounds, seconds: float, hardware: str) -> str:
    """Return all figures and ratios as Markdown."""
    rule = "| --- | ---: | ---: |"
    figures = ["| | ms for a run, one after the other | steps a second, 100 in flight |", rule]
    compared = ["| Raftoral divided by | time for a run | steps a second |", rule]
    for (system, nodes), rounds in seen.items():
        size = f"{nodes} node{'s' * (nodes > 1)}"
        name = f"{system} {rounds[0]['version']}, {'PostgreSQL' if system == 'DBOS' else size}"
        took, rate = ([each[figure] for each in rounds] for figure in FIGURES)
        figures.append(f"| {name} | {spread(took, '.1f')} | {spread(rate, ',.0f')} |")
        if system != "Raftoral":
            took, rate = (ratios(seen, system, nodes, figure) for figure in FIGURES)
            compared.append(
                f"| {system}, on {size} | {spread(took, '.2f')} | {spread(rate, '.1f')} |"
            )
    method = (
        f"Medians and ranges of {len(rounds)} rounds of {seconds:g} s, in turn, on {hardware}. "
        "Each ratio is taken within a round."
    )
    return "\n".join([*figures, "", *compared, "", method, ""])


def headline(seen: Rounds, hardware: str) -> str:
    """Return the sentences of the README."""
    took, rate = (
        [median(each[figure] for each in seen["Raftoral", nodes]) for nodes in (1, 3)]
        for figure in FIGURES
    )
    one, three = (spread(ratios(seen, "Restate", n, "steps_per_s"), ".1f") for n in (1, 3))
    return (
        f"On {hardware}, ten steps synced to disk take {took[0]:.0f} ms on one node and {took[1]:.0f} ms on three.\n"
        f"With 100 runs in flight, they do about {round(rate[0], -2):,.0f} and {round(rate[1], -2):,.0f} "
        f"steps a second:\n{one} and {three} times as many as Restate, "
        f"as medians and ranges of {len(seen['Restate', 1])} rounds.\n"
    )


def with_figures(page: str, figures: str) -> str:
    """Return a page with other text between its two marks."""
    before, _, after = page.split(MARK)
    return MARK.join([before, f"\n{figures}\n", after])


def main() -> None:
    """Measure, print the figures, and put them into the documentation."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=ROUNDS)
    parser.add_argument("--seconds", type=float, default=6)
    parser.add_argument("--no-write", action="store_true", help="leave the documentation as it is")
    args = parser.parse_args()
    if args.rounds < (1 if args.no_write else ROUNDS):
        parser.error(f"--rounds must be at least {ROUNDS}, or 1 with --no-write")
    programs, server = postgres_programs(), restate_server()
    python = environment(FOLDER / "venv", *PACKAGES)

    def measure(system: str, nodes: int) -> Any:
        if system == "Raftoral":
            return figures_of(sys.executable, "raftoral", nodes, args.seconds)
        if system == "Restate":
            return figures_of(python, "restate", nodes, args.seconds, RESTATE_SERVER=str(server))
        with postgres(programs) as url:
            return figures_of(python, "dbos", nodes, args.seconds, DATABASE_URL=url)

    seen: Rounds = {row: [] for row in ROWS}
    for number in range(args.rounds):
        for row in reversed(ROWS) if number % 2 else ROWS:
            seen[row].append(measure(*row))
            print(f"round {number + 1}: {row[0]} on {row[1]}: {seen[row][-1]}", flush=True)
    texts = {PAGE: tables(seen, args.seconds, machine()), README: headline(seen, machine())}
    print("", *texts.values(), sep="\n")
    if not args.no_write:
        for page, figures in texts.items():
            page.write_text(with_figures(page.read_text(), figures))


if __name__ == "__main__":
    main()
