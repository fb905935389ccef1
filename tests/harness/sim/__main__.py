"""`python -m tests.harness.sim` runs one seed, many, or many with planted bugs."""

from __future__ import annotations

import argparse
import sys
from contextlib import ExitStack
from math import inf
from pathlib import Path

from tests.harness.sim import spread
from tests.harness.sim.cluster import Options
from tests.harness.sim.mutants import MUTANTS
from tests.harness.sim.soak import CONSENSUS, Soak, any_seed, hunt_all
from tests.harness.sim.stack.growing import GROWTH, GROWTH_MUTANTS
from tests.harness.sim.stack.incidents import HEALTH, HEALTH_MUTANTS, READ_MUTANTS, READS
from tests.harness.sim.stack.layer import GROUPS, MARKS, ROUTINE, SLICES, WORKFLOWS
from tests.harness.sim.stack.links import LINKS
from tests.harness.sim.stack.mutants import MOVE_MUTANTS, OWNER_MUTANTS, ROUTINE_MUTANTS
from tests.harness.sim.stack.operating import OPERATION_MUTANTS, OPERATIONS
from tests.harness.sim.stack.paired import PAIR, PAIR_MUTANTS
from tests.harness.sim.stack.seated import SEAT_MUTANTS, SEATS
from tests.harness.sim.stack.streaming import STREAM_MUTANTS, STREAMS
from tests.harness.sim.stack.working import WORKER_LAYER, WORKER_MUTANTS
from tests.harness.sim.stack.zoned import ZONE_MUTANTS, ZONES

LAYERS = {
    layer.name: layer
    for layer in (
        CONSENSUS,
        WORKFLOWS,
        GROUPS,
        ROUTINE,
        OPERATIONS,
        HEALTH,
        SEATS,
        LINKS,
        STREAMS,
        SLICES,
        MARKS,
        ZONES,
        GROWTH,
        WORKER_LAYER,
        PAIR,
    )
}


def main(arguments: list[str] | None = None) -> int:
    """Run what the command line asks for; 0 if all held, 1 if not."""
    parser = argparse.ArgumentParser(prog="python -m tests.harness.sim", description=__doc__)
    parser.add_argument("--seed", type=int, help="the seed to run, or the first of many")
    parser.add_argument("--minutes", type=float, help="run seed after seed for so long")
    parser.add_argument("--runs", type=int, default=inf, help="with --minutes: stop after so many")
    parser.add_argument("--seconds", type=float, default=60.0, help="how long the faults last")
    parser.add_argument("--nodes", type=int, help="how many nodes; else the seed chooses")
    parser.add_argument("--groups", type=int, help="how many groups; else the seed chooses")
    parser.add_argument("--trace", type=Path, help="write the steps of the first group there")
    parser.add_argument(
        "--layer",
        choices=tuple(LAYERS),
        default=CONSENSUS.name,
        help="what is simulated: Raft groups; whole nodes with workflows; the same, and groups that move; "
        "long activities under planned work; pauses, restored runs and keys; doctor under lasting faults; "
        "more nodes than replicas; long delays and little bandwidth; streams; replays that pause; zones; "
        "added groups; workers; a storage-only node",
    )
    parser.add_argument(
        "--spread",
        type=int,
        metavar="NODES",
        help="show how groups are spread over so many nodes, and what a checkpoint sends",
    )
    parser.add_argument("--mutants", action="store_true", help="plant bugs, and count the caught")
    asked = parser.parse_args(arguments)
    seed = any_seed() if asked.seed is None else asked.seed
    if asked.mutants:
        planned = [(each, CONSENSUS) for each in MUTANTS]
        planned += [(each, WORKFLOWS) for each in OWNER_MUTANTS]
        planned += [(each, GROUPS) for each in MOVE_MUTANTS]
        planned += [(each, ROUTINE) for each in ROUTINE_MUTANTS]
        planned += [(each, OPERATIONS) for each in OPERATION_MUTANTS]
        planned += [(each, HEALTH) for each in HEALTH_MUTANTS]
        planned += [(each, READS) for each in READ_MUTANTS]
        planned += [(each, SEATS) for each in SEAT_MUTANTS]
        planned += [(each, STREAMS) for each in STREAM_MUTANTS]
        planned += [(each, ZONES) for each in ZONE_MUTANTS]
        planned += [(each, WORKER_LAYER) for each in WORKER_MUTANTS]
        planned += [(each, GROWTH) for each in GROWTH_MUTANTS]
        planned += [(each, PAIR) for each in PAIR_MUTANTS]
        return 0 if hunt_all(planned, 1 if asked.seed is None else seed, _say) else 1
    if asked.spread is not None:
        _say(f"seed {seed}")
        return 0 if spread.show(asked.spread, asked.groups, seed, _say) else 1
    if asked.trace is not None and asked.minutes is not None:
        parser.error("--trace is of one seed; leave --minutes out")
    with ExitStack() as stack:
        trace = None
        if asked.trace is not None:
            trace = stack.enter_context(asked.trace.open("w", encoding="ascii")).write
        options = Options(
            nodes=asked.nodes, groups=asked.groups, seconds=asked.seconds, trace=trace
        )
        return _soak(Soak(options, _say, LAYERS[asked.layer]), seed, asked.minutes, asked.runs)


def _soak(soak: Soak, seed: int, minutes: float | None, runs: float) -> int:
    if minutes is None:
        _say(f"seed {seed}")
        soak.one(seed)
    else:
        _say(f"seeds from {seed} on")
        soak.many(seed, minutes, runs)
    return 1 if soak.totals.violations else 0


def _say(line: str) -> None:
    sys.stdout.write(line + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    sys.exit(main())
