"""The workflow of `tests.harness.bench.backlog`."""

from raftoral import Compute, Flow, Registry, activity, durable


@activity(idempotent=True)
async def send(number: int) -> None:
    """Do nothing."""


@durable
def reminder(number: int) -> Flow[None]:
    """Take one step."""
    yield from Compute("send", send, number)


registry = Registry.of(reminder, send)
