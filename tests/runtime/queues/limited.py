"""The application of a test with real processes: calls in a queue, each noted when it begins and ends."""

import asyncio
import os

from raftoral import Compute, Flow, Queue, Registry, activity, durable

LIMIT = 10


def note(what: str) -> None:
    """Write one line to the file that all processes share; one write, so lines do not mix."""
    file = os.open(os.environ["CALLS"], os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
    os.write(file, f"{what} {os.getpid()}\n".encode())
    os.close(file)


@activity("mails.send", queue=Queue("emails", concurrency=LIMIT))
async def send() -> None:
    """Take a moment."""
    note("begin")
    await asyncio.sleep(0.01)
    note("end")


@durable
def mail() -> Flow[None]:
    """Send one mail."""
    yield from Compute("send", send)


registry = Registry(workflows=[mail], activities=[send])
