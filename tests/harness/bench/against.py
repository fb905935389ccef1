"""`make bench AGAINST=REVISION`: ten steps on this tree and on another revision, in turn.

The speed of a shared machine drifts within seconds, by more than most changes cost. So both clusters run throughout
a round, and take the load in short alternating slices. Each round starts new clusters, because the placement of
leaders and the layout of a process's memory also change the figures.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import time
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING

from tests.harness.bench.ten import PYDANTIC, Program, clusters, environment, in_turn
from tests.harness.bench.ten.load import SHAPES
from tests.harness.bench.values import step_costs

if TYPE_CHECKING:
    from collections.abc import Sequence

CLUSTER_SHAPES = ("tiny", "list_json", "list_model")
"""The shapes that are also measured on several nodes, where each takes twice as long."""

FIGURES = {
    "steps_per_s": "steps/s, 100 in flight",
    "median_ms": "ms, one after the other",
    "memory_mb": "MB of memory",
    "idle_ms_per_s": "ms of CPU a second, idle",
    **{shape: f"us of CPU a step, {shape}" for shape in SHAPES},
    **{f"entries {shape}": f"log entries a step, {shape}" for shape in CLUSTER_SHAPES},
}
RAW = Path("build/against/figures.json")
"""The figures of each round so far, by number of nodes."""

SLICE_S = {"median_ms": 0.15, "steps_per_s": 0.5}
IDLE_S = 10
"""A multiple of the periods of a node's regular work."""

SETTLE_S = 2
"""How long the nodes are given to finish what the last runs left to do."""


def installed(revision: str) -> Path:
    """Return the Python of an environment that has this revision, and its own dependencies."""
    command = ["git", "rev-parse", "--verify", "--quiet", "--short", f"{revision}^{{commit}}"]
    commit = subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()
    if not commit:
        sys.exit(f"{revision} is not a revision of this repository")
    archive = Path(f"build/against/{commit}.tar.gz").absolute()
    archive.parent.mkdir(parents=True, exist_ok=True)
    subprocess.run(["git", "archive", "--prefix=raftoral/", "-o", archive, commit], check=True)
    return environment(archive.with_name(commit), str(archive), PYDANTIC)


def this_tree() -> Path:
    """Return the Python of an environment that has the working tree, installed like the other revision.

    The development environment would not compare: it has optional packages, and may lack compiled modules.
    """
    python = environment(Path("build/against/tree"), ".", PYDANTIC)
    pip = [python, "-m", "pip", "install", "--quiet", "--disable-pip-version-check"]
    subprocess.run([*pip, "."], check=True)  # pip always reinstalls a folder.
    return python


def at_once(programs: Sequence[Program], name: str, seconds: float) -> list[float]:
    """Return a figure of each program, measured over the same time."""
    for each in programs:
        each.write(f"{name} tiny {seconds}")
    return [each.read() for each in programs]


def one_round(pythons: Sequence[Path], nodes: int, seconds: float) -> dict[str, list[float]]:
    """Return each figure of two new clusters."""
    with clusters(pythons, nodes) as programs:
        time.sleep(SETTLE_S)
        figures = {
            "idle_ms_per_s": at_once(programs, "idle_ms_per_s", IDLE_S),
            "memory_mb": at_once(programs, "memory_mb", 0),
        }
        in_turn(programs, "steps_per_s tiny 0.5", 0)  # The warm-up.
        for name, slice_s in SLICE_S.items():
            figures[name] = [*map(median, in_turn(programs, f"{name} tiny {slice_s}", seconds))]
        for name in (f"entries {shape}" for shape in CLUSTER_SHAPES):
            figures[name] = [each.ask(f"{name} {seconds}") for each in programs]
        shapes = SHAPES if nodes == 1 else CLUSTER_SHAPES
        return figures | {shape: step_costs(programs, shape, seconds) for shape in shapes}


def main() -> None:
    """Print each figure of both sides, and the median and the range of its ratios."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("revision")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=1.6, help="for each figure and side")
    parser.add_argument("--nodes", type=int, nargs="+", default=[1, 3])
    args = parser.parse_args()
    pythons = installed(args.revision), this_tree()
    print(f"{'':40}{args.revision:>10.10}{'this tree':>11}  ratio", flush=True)
    seen: dict[int, list[dict[str, list[float]]]] = {nodes: [] for nodes in args.nodes}
    for nodes, rounds in seen.items():
        for number in range(args.rounds):
            order = slice(None, None, -1 if number % 2 else 1)
            figures = one_round(pythons[order], nodes, args.seconds)
            rounds.append({name: pair[order] for name, pair in figures.items()})
            RAW.write_text(json.dumps(seen))
        for name in (each for each in FIGURES if each in rounds[0]):
            old, new = zip(*(each[name] for each in rounds), strict=True)
            ratios = [ours / theirs for theirs, ours in zip(old, new, strict=True)]
            label = f"{nodes} node{'s' * (nodes > 1)}, {FIGURES[name]}"
            print(
                f"{label:40}{median(old):10,.2f}{median(new):11,.2f}  {median(ratios):.2f} "
                f"({min(ratios):.2f} to {max(ratios):.2f})",
                flush=True,
            )


if __name__ == "__main__":
    main()
