"""The helpers of `test_asks.py` that other tests use too."""

import asyncio
from functools import wraps

from tests.runtime.control.ask_flows import BROKEN, asker
from tests.virtual import run


def virtual(test):
    """Run an async test in virtual time."""

    @wraps(test)
    def wrapper(**arguments):
        run(test(**arguments))

    return wrapper


async def ask(node, *verbs, target="d", until=""):
    """Start the run ``r``, and wait for a status or for a second."""
    await node.start(asker, target, [*verbs], id="r")
    return await (node.reaches("r", until, 90) if until else asyncio.sleep(1))


async def retried(node, until="completed", run_id="r"):
    """Repair all activities, and retry a run."""
    BROKEN.clear()
    await node.retry(run_id)
    return await node.reaches(run_id, until, 90)
