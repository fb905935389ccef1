"""The CPU time of a call in a queue with ``rate_per_key``, after 10 and after 10,000 keys have been used.

    python -m tests.harness.bench.key_rates

Two nodes on disk take turns, so that a busy machine slows both. The period outlasts the measurement, unless
``--per`` is short: then the keys are forgotten before it.
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
import tempfile
import time

from raftoral import Compute, Flow, ForEach, Node, Queue, Registry, activity, durable

ROUNDS, CALLS = 9, 100


@activity(queue="carrier", key="seller", idempotent=True)
async def label(seller: int) -> None:
    """Do nothing."""


@durable
def ship(sellers: list[int]) -> Flow[None]:
    """Make one call for each seller."""
    yield from ForEach("labels", sellers, lambda each: Compute("label", label, each), limit=100)


async def measure(per: str, wait_s: float) -> None:
    """Print the median time of a call on each node."""
    registry = Registry.of(ship, label, Queue("carrier", rate_per_key=1_000, per=per))
    with tempfile.TemporaryDirectory() as folder:
        few, many = (
            Node(registry, data=f"{folder}/{each}", listen="127.0.0.1:0", groups=1) for each in "ab"
        )
        async with few, many:
            await few.run(ship, [*range(10)])
            for first in range(0, 10_000, 1_000):
                await many.run(ship, [*range(first, first + 1_000)])
            await asyncio.sleep(wait_s)
            times: dict[Node, list[float]] = {few: [], many: []}
            for node in [few, many] * ROUNDS:
                start = time.process_time()
                await node.run(ship, [each % 10 for each in range(CALLS)])
                times[node].append((time.process_time() - start) / CALLS * 1e6)
    low, high = map(statistics.median, times.values())
    print(f"after 10 keys {low:.0f} µs, after 10,000 keys {high:.0f} µs: {high / low:.2f} times")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--per", default="1h")
    per = parser.parse_args().per
    asyncio.run(measure(per, 1 if per == "1h" else 8))
