"""The application of the streams benchmark."""

import asyncio
import time

from raftoral import Compute, Flow, Registry, durable, emit

PER_S = 50


async def talk(seconds: int, word: str | None) -> None:
    """Emit a word at a steady rate: the time if it is empty, and nothing for None."""
    started = time.monotonic()
    for number in range(1, seconds * PER_S + 1):
        if word is not None:
            emit(word or time.time())
        await asyncio.sleep(started + number / PER_S - time.monotonic())


@durable("bench.talk")
def talking(seconds: int, word: str | None) -> Flow[None]:
    """One long step."""
    yield from Compute("talk", talk, seconds, word)


registry = Registry(workflows=[talking])
