"""Three nodes under large values: terms, memory, bytes written, throughput, and the latency of small runs beside them.

It prints a line for each load on each engine. It needs Linux.
"""

import argparse
import json
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from tests.harness.bench.ten.load import addresses

SUSTAINED = {"250kb": (400, 250_000), "3mb": (100, 3_000_000)}
"""The number of results and their size."""
AT_LIMITS = {"text": 8_388_000, "vectors": 600, "models": 20_000, "report": 10_909}
PATHS = ("result", "input", "signal", "update", "callback", "checkpoint", "child")
REPEATS = 5
SETTLED_S = 6


def ask(member, *call):
    """Call a method of `large_node.Member`."""
    print(json.dumps(call), file=member.stdin, flush=True)
    return json.loads(member.stdout.readline())


@contextmanager
def cluster(python, storage):
    """Yield three nodes whose leaders have stopped moving."""
    seeds, members = addresses(3), []
    with TemporaryDirectory() as root, ExitStack() as stack:
        for number, address in enumerate(seeds):
            (folder := Path(root, str(number))).mkdir()
            command = [
                python,
                "-P",
                Path(__file__).with_name("large_node.py"),
                address,
                ",".join(seeds),
                storage,
            ]
            member = subprocess.Popen(
                command, cwd=folder, text=True, stdin=subprocess.PIPE, stdout=subprocess.PIPE
            )
            members.append(stack.enter_context(member))
            stack.callback(member.kill)
        before = None
        while (terms := ask(members[0], "terms")) is None or terms != before:
            before = terms
            time.sleep(SETTLED_S)
        yield members


def play(members, path, kind, size, count):
    """Return the figures of one load: the CPU time of all nodes, and the others of the worst one."""
    for each in members:
        ask(each, "prepare", kind, size)
    seconds, small_s = ask(members[0], "play", path, kind, count)
    time.sleep(0.5)
    used = [ask(each, "used") for each in members]
    worst = {name: max(each[name] for each in used) for name in used[0]}
    return {**worst, "cpu": sum(each["cpu"] for each in used), "seconds": seconds, "small": small_s}


def sustained(python, storage, name):
    """Describe many results at once."""
    count, size = SUSTAINED[name]
    with cluster(python, storage) as members:
        seen = play(members, "result", "text", size, count)
    return (
        f"{count} results of {size / 1e6:g} MB: {seen['terms']} term rises, "
        f"{count * size / 1e6 / seen['seconds']:.1f} MB/s, {seen['cpu']:.1f} CPU s; "
        f"a node: {seen['memory']:.0f} MB more memory, {seen['written']:.0f} MB written; "
        f"small runs: median {1000 * seen['small']:.0f} ms"
    )


def at_limits(storage, repeats):
    """Yield a description for one value at each limit, by each path."""
    with cluster(sys.executable, storage) as members:
        for kind, size in AT_LIMITS.items():
            for path in PATHS:
                seen = [play(members, path, kind, size, 1) for _ in range(repeats)]
                yield (
                    f"{kind} ({size:,}) as {path}: no term rise in {sum(not each['terms'] for each in seen)} of "
                    f"{repeats} runs; at most {max(each['seconds'] for each in seen):.1f} s, "
                    f"{max(each['memory'] for each in seen):.0f} MB more memory; "
                    f"longest pause: median {1000 * median(each['pause'] for each in seen):.0f} CPU ms"
                )


def main():
    """Print the figures."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--loads", default=",".join([*SUSTAINED, "limits"]))
    parser.add_argument("--engines", default="rocksdb,sqlite")
    parser.add_argument("--repeats", type=int, default=REPEATS)
    parser.add_argument(
        "--against", metavar="PYTHON", help="also measure 250kb on this Python's Raftoral"
    )
    args = parser.parse_args()
    for storage in args.engines.split(","):
        for name in args.loads.split(","):
            lines = (
                at_limits(storage, args.repeats)
                if name == "limits"
                else [sustained(sys.executable, storage, name)]
            )
            for line in lines:
                print(f"{storage}, {line}", flush=True)
        if args.against:
            print(
                f"{storage}, the other release, {sustained(args.against, storage, '250kb')}",
                flush=True,
            )


if __name__ == "__main__":
    main()
