"""Polling for a condition that has no event to wait on."""

import asyncio
import inspect
import time
from pathlib import Path

TIMEOUT_S = 60
INTERVAL_MIN_S, INTERVAL_MAX_S = 0.001, 0.05


def _intervals():
    """Yield pauses that grow, so that a quick condition is seen early and a slow one costs little."""
    interval = INTERVAL_MIN_S
    while True:
        yield interval
        interval = min(1.3 * interval, INTERVAL_MAX_S)


def until(condition, timeout=TIMEOUT_S):
    """Return the first true result of ``condition()``."""
    deadline, intervals = time.monotonic() + timeout, _intervals()
    while not (result := condition()):
        assert time.monotonic() < deadline, f"{condition} was false for {timeout} s"
        time.sleep(next(intervals))
    return result


async def until_async(condition, timeout=TIMEOUT_S):
    """Return the first true result of ``condition()``, which may be a coroutine function."""
    async with asyncio.timeout(timeout):
        for interval in _intervals():
            result = condition()
            if result := await result if inspect.isawaitable(result) else result:
                break
            await asyncio.sleep(interval)
    return result


def is_alive(pid: int) -> bool:
    """Tell whether a process runs and is no zombie."""
    try:
        state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except FileNotFoundError:
        return False
    return state != "Z"
