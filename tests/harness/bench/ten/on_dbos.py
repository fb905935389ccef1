"""Ten steps on DBOS, in threads, which is its faster way. ``DATABASE_URL`` names its PostgreSQL."""

import asyncio
import os
import sys
from concurrent.futures import ThreadPoolExecutor
from importlib.metadata import version

import load
from dbos import DBOS, SetWorkflowID


@DBOS.step()
def step(run: str, number: int, total: int) -> dict:
    """Return a small record."""
    return load.output(run, number, total)


@DBOS.workflow()
def ten(run: str) -> dict:
    """Run the steps one after the other."""
    last = {"total": 0}
    for number in range(load.STEPS):
        last = step(run, number, last["total"])
    return last


def run(name: str) -> dict:
    """Return the result of the run with this id."""
    with SetWorkflowID(name):
        return ten(name)


async def main(seconds: float) -> None:
    """Measure; the caller ends the process."""
    loop, threads = asyncio.get_running_loop(), ThreadPoolExecutor(load.IN_FLIGHT)
    await load.report(
        lambda name: loop.run_in_executor(threads, run, name), seconds, version("dbos")
    )


if __name__ == "__main__":
    url = os.environ["DATABASE_URL"]
    DBOS(
        config={
            "name": "ten",
            "system_database_url": url,
            "enable_otlp": False,
            "log_level": "WARNING",
        }
    )
    DBOS.launch()
    asyncio.run(main(float(sys.argv[2])))
