"""What the digests of fields add to the CPU time of a step: one node takes turns with and without them."""

import asyncio
import gc
import time
from statistics import quantiles
from tempfile import TemporaryDirectory
from unittest.mock import patch

import load
from on_raftoral import registry, ten_models

from raftoral import Node
from raftoral.replay.interpreter import Replay

ROUNDS, RUNS = 15, 30


async def seconds(node: Node, shape: str) -> float:
    """Return the CPU time of some runs."""
    gc.collect()
    before = time.process_time()
    await asyncio.gather(*(node.run(ten_models, shape, load.STEPS) for _ in range(RUNS)))
    return time.process_time() - before


async def main(folder: str) -> None:
    """Print the quartiles of the ratio for each shape."""
    async with Node(registry, data=folder, listen="127.0.0.1:0") as node:
        for shape in ("list_model", "wide_model", "chat_model"):
            ratios = []
            for _ in range(ROUNDS):
                with patch.object(Replay, "records_fields", new=False):
                    without = await seconds(node, shape)
                ratios.append(await seconds(node, shape) / without)
            low, middle, high = quantiles(ratios)
            step = 1e6 * without / RUNS / load.STEPS
            print(f"{shape}: {middle:.3f} ({low:.3f} to {high:.3f}) of {step:,.0f} us")


if __name__ == "__main__":
    with TemporaryDirectory() as data:
        asyncio.run(main(data))
