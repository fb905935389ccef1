"""Ten steps on DBOS, in threads, which is its faster way. ``DATABASE_URL`` names its PostgreSQL."""

import asyncio
import gc
import os
from concurrent.futures import ThreadPoolExecutor
from importlib.metadata import version

import load
import shapes
from dbos import DBOS, SetWorkflowID


@DBOS.step()
def step(run: str, number: int, total: int) -> dict:
    """Return a small record."""
    return load.output(run, number, total)


@DBOS.step()
def json_step(number: int, last: dict | None) -> dict:
    """Pass on the list as JSON."""
    return shapes.edit_json(last or shapes.JSON["list_json"], number)


@DBOS.step()
def order_step(number: int, last: shapes.Order | None) -> shapes.Order:
    """Pass on the list as models."""
    return shapes.edit_model(last or shapes.ORDER, number)


@DBOS.step()
def text_step(number: int, last: dict | None) -> dict:
    """Pass on the text."""
    return shapes.edit_text(last, number)


@DBOS.workflow()
def ten(run: str) -> int:
    """Run tiny steps one after the other."""
    last = {"total": 0}
    for number in range(load.STEPS):
        last = step(run, number, last["total"])
    return last["total"]


@DBOS.workflow()
def ten_large(shape: str) -> int:
    """Give each step what the previous one returned."""
    edit, last = {"list_json": json_step, "list_model": order_step, "text": text_step}[shape], None
    for number in range(load.STEPS):
        last = edit(number, last)
    return last.total if edit is order_step else last["total"]


def run(name: str, shape: str) -> int:
    """Return the result of the run with this id."""
    with SetWorkflowID(name):
        return ten(name) if shape == "tiny" else ten_large(shape)


async def main() -> None:
    """Measure; the caller ends the process."""
    loop, threads = asyncio.get_running_loop(), ThreadPoolExecutor(load.IN_FLIGHT)
    runs = load.Load(lambda name, shape: loop.run_in_executor(threads, run, name, shape))
    await load.serve(runs, version("dbos"))


if __name__ == "__main__":
    gc.set_threshold(load.GC_THRESHOLD)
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
    asyncio.run(main())
