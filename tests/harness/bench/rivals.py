"""`make bench RIVALS=1`: the same ten steps on Raftoral, Restate and DBOS, and then the short `jobs`.

Writes the figures of docs/start/comparison.md and of the README.
Needs npm, ``unshare``, ``ip`` and the programs of a PostgreSQL server. All systems listen on loopback only, sync to
the disk of ``TMPDIR``, and send no telemetry.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, contextmanager
from itertools import product
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING, Any

from tests.harness.bench.processes import free_port
from tests.harness.bench.ten import PYDANTIC, Program, environment, running
from tests.harness.bench.ten.load import GC_THRESHOLD, IN_FLIGHT, TEXTS_IN_FLIGHT, WORKERS

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

RESTATE = "@restatedev/restate-server@1.8.1"
PACKAGES = ("restate-sdk==1.5.5", "hypercorn", "aiohttp", "dbos==3.9.0", "psycopg[binary]")
FOLDER = Path("build/rivals")
RAW = FOLDER / "figures.json"
PAGE = Path("docs/start/comparison.md")
README = Path("README.md")
MARK = "<!-- make bench RIVALS=1 -->\n"
NEWEST = "Python 3.15"
ON_NEWEST = "Raftoral-newest"
"""Raftoral on `NEWEST`, where SQLite is its only engine."""
SYSTEMS = {1: ("Raftoral", ON_NEWEST, "Restate", "DBOS"), 3: ("Raftoral", ON_NEWEST, "Restate")}
"""The systems that take turns, by number of nodes."""

SHAPES = {
    "tiny": "tiny values",
    "list_json": "5 KB of JSON",
    "list_model": "5 KB as models",
    "text": "1 MB of text",
}
FIGURES = {
    "steps_per_s": ("steps a second", ",.0f"),
    "median_ms": ("ms for a run, one after the other", ".1f"),
}
"""The title and the number format of each figure."""

PHASES = (
    [f"{figure} {shape}" for figure in reversed(FIGURES) for shape in SHAPES if shape != "text"],
    [f"{figure} text" for figure in reversed(FIGURES)],
)
"""All rounds of one phase precede the next, so that compacting gigabytes of text slows no other figure."""

TEXT_SHARE = 0.5
"""The length of a slice with text, relative to one with another shape."""

LATENCY_SHARE = 0.25
"""The length of a slice for the latency, relative to one for the throughput."""

ROUNDS = 5
"""The fewest rounds whose figures are written into the documentation."""

Round = dict[str, Any]
"""``nodes``, ``seconds``, and for each system its ``version`` and its figures by ``FIGURE SHAPE``.

Until `with_best_restate`, Restate has a key for each number of workers."""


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


def newest_python() -> Path:
    """Return a `NEWEST` that runs this tree."""
    if not (base := shutil.which(program := NEWEST.lower().replace(" ", ""))):
        sys.exit(f"this needs {program}: uv python install {NEWEST.split()[1]}")
    packages = (
        "--constraint=constraints.txt",
        "--editable=.[sqlalchemy]",
        "psycopg[binary]",
        PYDANTIC,
    )
    return environment(FOLDER / "newest", *packages, base=base)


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


@contextmanager
def started(system: str, nodes: int, python: Path) -> Iterator[Program]:
    """Run the program of a system, and its servers. ``python`` has the rivals' packages."""
    with ExitStack() as stack:
        env = {}
        if system == "Raftoral":
            python = Path(sys.executable)
        elif system == ON_NEWEST:
            system, python = "Raftoral", newest_python()
        elif system == "Restate":
            env["RESTATE_SERVER"] = str(restate_server())
        else:
            env["DATABASE_URL"] = stack.enter_context(postgres(postgres_programs()))
        yield stack.enter_context(running(python, system.lower(), nodes, **env))


def variants(nodes: int) -> list[str]:
    """Return the systems that take turns, and Restate with each number of workers."""
    others = [each for each in SYSTEMS[nodes] if each != "Restate"]
    return others + [f"Restate {workers}" for workers in WORKERS]


def with_best_restate(seen: list[Round]) -> list[Round]:
    """Give Restate, for each size and figure, the rounds of the number of workers whose median is best."""
    seen = [each | {"Restate": {"version": each["Restate 1"]["version"]}} for each in seen]
    for nodes, figure, shape in product(SYSTEMS, FIGURES, SHAPES):
        rounds, name = of_size(seen, nodes), f"{figure} {shape}"
        columns = [[each[f"Restate {workers}"][name] for each in rounds] for workers in WORKERS]
        best = (max if figure == "steps_per_s" else min)(columns, key=median)
        for each, value in zip(rounds, best, strict=True):
            each["Restate"][name] = value
    return seen


def slice_s(name: str, seconds: float) -> float:
    """Return for how long a turn starts runs."""
    figure, shape = name.split()
    seconds *= TEXT_SHARE if shape == "text" else 1
    return seconds * (LATENCY_SHARE if figure == "median_ms" else 1)


def missing_turns(rounds: list[Round], phase: list[str]) -> list[tuple[Round, str, str]]:
    """Return the round, the name and the variant of each figure to measure. Every second round is in reverse."""
    turns = []
    for number, each in enumerate(rounds):
        order = reversed if number % 2 else iter
        for name in phase:
            takers = variants(each["nodes"])
            if any(name not in each.get(variant, ()) for variant in takers):
                turns += [(each, name, variant) for variant in order(takers)]
    return turns


def measure(nodes: int, rounds: list[Round], seconds: float, python: Path) -> Iterator[str]:
    """Start the systems of one size, and add the missing figures to the rounds. Yield a line for each."""
    with ExitStack() as stack:
        programs, versions = {}, {}
        for system in SYSTEMS[nodes]:
            programs[system] = stack.enter_context(started(system, nodes, python))
            versions[system] = programs[system].read()

        def ask(variant: str, name: str, seconds: float) -> float:
            system, _, workers = variant.partition(" ")
            if workers:
                programs[system].ask(f"workers {workers} 0")
            if name.endswith("text"):
                os.sync()  # No system waits for what the previous one has written.
            return programs[system].ask(f"{name} {slice_s(name, seconds)}")

        for phase in PHASES:
            turns = missing_turns(rounds, phase)
            for name, variant in dict.fromkeys(turn[1:] for turn in turns):
                if not name.startswith("median_ms"):
                    ask(variant, name, seconds / 2)  # The warm-up.
            for each, name, variant in turns:
                figures = each.setdefault(variant, {"version": versions[variant.split()[0]]})
                figures[name] = ask(variant, name, seconds)
                yield f"{size(nodes)}, {variant}: {name} {figures[name]:,.1f}"


def of_size(seen: list[Round], nodes: int) -> list[Round]:
    """Return the rounds with that number of nodes."""
    return [each for each in seen if each["nodes"] == nodes]


def spread(values: list[float], form: str) -> str:
    """Return the median, with the range in parentheses."""
    return f"{median(values):{form}} ({min(values):{form}} to {max(values):{form}})"


def row(label: str, rounds: list[Round], figure: str, system: str) -> list[str]:
    """Return a system's figure for each shape."""
    columns = ([each[system][f"{figure} {shape}"] for each in rounds] for shape in SHAPES)
    return [label, *(spread(each, FIGURES[figure][1]) for each in columns)]


def ratio_row(
    label: str, rounds: list[Round], figure: str, rival: str, ours: str = "Raftoral"
) -> list[str]:
    """Return Raftoral's figure divided by the rival's, within each round, since the machine's speed drifts."""
    names = [f"{figure} {shape}" for shape in SHAPES]
    columns = ([each[ours][name] / each[rival][name] for each in rounds] for name in names)
    return [label, *(spread(each, ".2f") for each in columns)]


def table(title: str, rows: list[list[str]], columns: Collection[str] = SHAPES.values()) -> str:
    """Return a Markdown table, by default with a column for each shape."""
    head = [[title, *columns], ["---", *["---:"] * len(columns)]]
    return "".join(f"| {' | '.join(cells)} |\n" for cells in head + rows)


def size(nodes: int) -> str:
    """Return a number of nodes in words."""
    return f"{nodes} node{'s' * (nodes > 1)}"


def machine() -> str:
    """Return the number and the model of the cores."""
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    return f"{len(os.sched_getaffinity(0))} cores" + (f" ({model[1]})" if model else "")


def tables(seen: list[Round], hardware: str) -> str:
    """Return all figures and ratios, and the method, as Markdown."""
    parts = []
    for figure, (title, _) in FIGURES.items():
        figures, ratios = [], []
        for nodes, systems in SYSTEMS.items():
            rounds = of_size(seen, nodes)
            for system in systems:
                place = "PostgreSQL" if system == "DBOS" else size(nodes)
                place += f", {NEWEST} with SQLite" if system == ON_NEWEST else ""
                label = f"{system.partition('-')[0]} {rounds[0][system]['version']}, {place}"
                figures.append(row(label, rounds, figure, system))
                if system == ON_NEWEST:
                    label = f"Raftoral on {NEWEST} divided by Restate, {size(nodes)}"
                    ratios.append(ratio_row(label, rounds, figure, "Restate", system))
                elif system != "Raftoral":
                    label = f"Raftoral divided by {system}, {size(nodes)}"
                    ratios.append(ratio_row(label, rounds, figure, system))
        parts.append(table(title, figures + ratios))
    seconds = seen[0]["seconds"]
    method = (
        f"Medians and ranges of {len(rounds)} rounds on {hardware}. Each ratio is taken within a round.\n"
        "Systems of the same size are started once, and take the load in turn while the others are idle.\n"
        f"A turn keeps {IN_FLIGHT} runs in flight for {seconds:g} s, or one for {seconds * LATENCY_SHARE:g} s, "
        "and lasts until they have ended.\n"
        f"With text, it is {TEXTS_IN_FLIGHT} runs for {slice_s('steps_per_s text', seconds):g} s, "
        f"or one for {slice_s('median_ms text', seconds):g} s: a burst, not a sustained load.\n"
        "The ranges do not show how one start of a cluster differs from another.\n"
        f"The Python processes of all systems call `gc.set_threshold({GC_THRESHOLD:_})`.\n"
        "Restate runs with 1, 2 and 8 hypercorn workers, and each figure is that of the best median.\n"
    )
    return "\n".join([*parts, method])


def headline(seen: list[Round], hardware: str) -> str:
    """Return the figures of the README."""
    rows = []
    for nodes in SYSTEMS:
        rounds, cells = of_size(seen, nodes), []
        for name in (f"steps_per_s {shape}" for shape in SHAPES):
            rate = median(each["Raftoral"][name] for each in rounds)
            ratio = median(each["Raftoral"][name] / each["Restate"][name] for each in rounds)
            cells.append(f"{rate:,.0f} ({ratio:.1f}× Restate)")
        rows.append([size(nodes), *cells])
    return (
        f"{table('steps a second, each synced to disk', rows)}\n"
        f"These are medians for workflows of ten steps, on {hardware}.\n"
    )


def with_figures(page: str, figures: str, mark: str = MARK) -> str:
    """Return a page with other text between its two marks."""
    before, _, after = page.split(mark)
    return mark.join([before, f"\n{figures}\n", after])


def main() -> None:
    """Measure, print the figures, and put them into the documentation."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=ROUNDS)
    parser.add_argument("--seconds", type=float, default=2)
    parser.add_argument("--no-write", action="store_true", help="leave the documentation as it is")
    parser.add_argument("--resume", action="store_true", help=f"keep the figures that {RAW} has")
    args = parser.parse_args()
    if args.rounds < (1 if args.no_write else ROUNDS):
        parser.error(f"--rounds must be at least {ROUNDS}, or 1 with --no-write")
    postgres_programs()  # What is missing is reported before anything is measured.
    restate_server()
    newest_python()
    python = environment(FOLDER / "venv", *PACKAGES, PYDANTIC)
    seen: list[Round] = json.loads(RAW.read_text()) if args.resume and RAW.exists() else []
    if seen and seen[0]["seconds"] != args.seconds:
        parser.error(f"the rounds in {RAW} were measured with --seconds {seen[0]['seconds']:g}")
    for nodes in SYSTEMS:
        new = range(len(of_size(seen, nodes)), args.rounds)
        seen += [{"nodes": nodes, "seconds": args.seconds} for _ in new]
        rounds = of_size(seen, nodes)
        if any(missing_turns(rounds, phase) for phase in PHASES):
            for line in measure(nodes, rounds, args.seconds, python):
                RAW.write_text(json.dumps(seen, indent=1))
                print(line, flush=True)
    seen = with_best_restate(seen)
    texts = {PAGE: tables(seen, machine()), README: headline(seen, machine())}
    print("", *texts.values(), sep="\n")
    if not args.no_write:
        for page, figures in texts.items():
            page.write_text(with_figures(page.read_text(), figures))
    options = ["--no-write"] if args.no_write else []
    sys.exit(subprocess.call([sys.executable, "-m", "tests.harness.bench.jobs", *options]))


if __name__ == "__main__":
    main()
