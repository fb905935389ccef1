"""The shipped cart and pool, with services that write to a journal.

A seat is a file lock, which the kernel frees when a node is killed. So the journal shows two holders of one seat
whatever the pool believes.
"""

import asyncio
import fcntl
import os
import random
import sys
from importlib import import_module
from pathlib import Path

from raftoral import Registry, activity, current_attempt

sys.path.append(str(Path(__file__).parents[3] / "workflows" / "patterns"))
cart, pool = import_module("26_cart"), import_module("27_pool")
JOURNAL = Path(os.environ["CHAOS_JOURNAL"])


def note(*words: object) -> None:
    """Append one line to the journal, in one write."""
    with JOURNAL.open("a") as journal:
        journal.write(" ".join(map(str, words)) + "\n")


@activity("shop.quote")
async def quote(sku: str, qty: int) -> int:
    """Return another price in each attempt, so that a total shows which attempts it includes."""
    price = qty * random.randrange(1, 10**9)
    note("quote", sku, current_attempt().idempotency_key, price)
    await asyncio.sleep(random.uniform(0, 1.5))
    return price


@activity("lab.measure")
async def measure(sample: str, seat: int) -> str:
    """Occupy a seat for a moment."""
    with JOURNAL.with_name(f"seat-{seat}").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            note("shared", sample, seat)
        note("seat", sample, seat)
        await asyncio.sleep(random.uniform(0.2, 1))
    return sample


registry = Registry(
    workflows=[cart.shopping, pool.seat_pool, pool.holder, pool.job], activities=[quote, measure]
)
