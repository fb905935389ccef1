"""A node that goes on with a run which another Python began: ``python -m tests.harness.pythons.greeting``.

Takes a data folder, an address to listen at, the id of a run that waits (or ``-``), and the id of a new
one, which it leaves waiting.
"""

from __future__ import annotations

import asyncio
import sys
from typing import Final

from raftoral import Compute, Flow, Node, ReceiveSignal, Registry, Update, activity, durable

WIDTH: Final = 8


def framed(text: str) -> str:
    """Return a text in its frame."""
    return f"<{text!r:>{WIDTH}}>"


@activity("shout")
def shout(text: str) -> str:
    """Return a text in capitals."""
    return text.upper()


@durable
def greeting(name: str) -> Flow[str]:
    """Greet with a word that comes later; each Python cuts and parses the f-strings in its own way."""
    loud = yield from Compute("loud", shout, f"{name:>{WIDTH}}{WIDTH}")
    yield from Update("ready")
    word = yield from ReceiveSignal("word", str)
    return f"{word + ','} {framed(loud)} {name=}"


def expected(name: str) -> str:
    """Return what a run for ``name`` results in."""
    return f"hello, <{f'{name:>8}8'!r}> name={name!r}"


async def main(folder: str, address: str, old: str, new: str) -> None:
    """Complete the old run and begin the new one; exit with what is wrong."""
    registry = Registry(workflows=[greeting], activities=[shout])
    async with Node(registry, data=folder, listen=address, storage="sqlite") as node:
        if old != "-":
            await node.signal(old, "word", "hello")
            view = await node.wait(old, 30, or_parked=True)
            if (view.status, view.result) != ("completed", expected(old)):
                sys.exit(f"run {old} is {view.status}: {view.reason or view.result}")
        await node.start_run(greeting, [new], id=new)
        await node.update(new, "ready", timeout=30)
    print("left a run waiting" if old == "-" else f"completed the run that {old} left waiting")


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
