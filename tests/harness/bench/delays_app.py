"""The task of `tests.harness.bench.delays`."""

import os
import time

from raftoral import Registry, activity


@activity("remind", task=True, idempotent=True)
async def remind(ledger: str, number: int) -> None:
    """Note when, and in which process, it was attempted."""
    with open(ledger, "a") as file:  # noqa: ASYNC230, PTH123
        file.write(f"{number} {time.time()} {os.getpid()}\n")


registry = Registry(activities=[remind])
