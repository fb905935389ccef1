"""The CPU time of a step on one node, for each shape of value.

As a program it measures the named shapes in a few seconds, and installs nothing.
"""

from __future__ import annotations

import argparse
import sys
from statistics import mean
from typing import TYPE_CHECKING, Any

from tests.harness.bench.ten import clusters, in_turn
from tests.harness.bench.ten.load import SHAPES

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tests.harness.bench.ten import Program


def step_costs(programs: Sequence[Program], shape: str, seconds: float) -> list[float]:
    """Return each program's microseconds for a step. They are means, so that rare garbage collections count."""
    in_turn(programs, f"median_ms {shape} 0", 0)  # One run, as the warm-up.
    return [mean(each) for each in in_turn(programs, f"cpu_us {shape} 0", seconds)]


def measure(seconds: float = 2) -> list[dict[str, Any]]:
    """Return a figure for each shape."""
    with clusters([sys.executable], 1) as programs:
        costs = {shape: step_costs(programs, shape, seconds)[0] for shape in SHAPES}
    return [
        {
            "name": f"step_cpu_{shape}",
            "value": cost,
            "unit": "us",
            "ratio": cost / costs["tiny"],
            "against": "step_cpu_tiny",
        }
        for shape, cost in costs.items()
    ]


def main() -> None:
    """Print a line for each shape."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("shapes", nargs="+", choices=SHAPES)
    parser.add_argument("--beside", metavar="PYTHON", help="of another installation, to compare")
    parser.add_argument("--seconds", type=float, default=1, help="for each shape and side")
    parser.add_argument("--nodes", type=int, default=1)
    args = parser.parse_args()
    with clusters([sys.executable, *filter(None, [args.beside])], args.nodes) as programs:
        for shape in args.shapes:
            ours, *others = step_costs(programs, shape, args.seconds)
            compared = "".join(f", {ours / each:.2f} of {each:,.0f}" for each in others)
            entries = programs[0].ask(f"entries {shape} 0")
            print(
                f"{shape:12}{ours:7,.0f} us of CPU a step{compared}; {entries:.2f} log entries",
                flush=True,
            )


if __name__ == "__main__":
    main()
