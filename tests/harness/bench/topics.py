"""The CPU time of a topic's event against that of a plain signal, on one node and among other subscribed keys."""

import argparse
import asyncio
import statistics
import tempfile
import time

from raftoral import Flow, Node, ReceiveSignal, Registry, Subscribe, Topic, durable
from tests.harness.bench.batch import _each

MOVES = Topic("moved", int)
EVENTS, ROUNDS = 300, 5


@durable
def follow(key: str, count: int) -> Flow[None]:
    """Receive some events, or some signals if there is no key."""
    if key:
        yield from Subscribe(MOVES, key)
    for _ in range(count):
        yield from ReceiveSignal(MOVES)


async def _settle():
    """Wait until the process is nearly idle."""
    while True:
        before = time.process_time()
        await asyncio.sleep(1)
        if time.process_time() - before < 0.05:
            return


async def _milliseconds(node, name, *, is_event):
    """Return the CPU time of one message, up to its receipt. Each is sent after the response to the last."""
    run = await node.start(follow, name if is_event else "", EVENTS, id=name)
    await _settle()
    before = time.process_time()
    for n in range(EVENTS):
        await (node.publish(MOVES, name, n) if is_event else node.signal(name, "moved", n))
    await run.result()
    return (time.process_time() - before) * 1_000 / EVENTS


async def main(sizes):
    """Print the medians among each number of other keys."""
    with tempfile.TemporaryDirectory() as folder:
        async with Node(Registry.of(follow), data=folder, listen="127.0.0.1:0") as node:
            for earlier, size in zip([0, *sizes], sizes, strict=False):
                await _each(range(earlier, size), lambda n: node.start(follow, f"k{n}", 1), 100)
                signals, events = [], []
                for n in range(ROUNDS):
                    signals.append(await _milliseconds(node, f"s{size}-{n}", is_event=False))
                    events.append(await _milliseconds(node, f"e{size}-{n}", is_event=True))
                signal, event = statistics.median(signals), statistics.median(events)
                print(
                    f"{size:,} other keys: signal {signal:.2f} ms, event {event:.2f} ms, {event / signal:.1f} times"
                )


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("sizes", type=int, nargs="*", default=[0, 1_000, 10_000])
    asyncio.run(main(parser.parse_args().sizes))
