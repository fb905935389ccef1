"""Workflows that get stuck in each way that a message explains."""

from raftoral import (
    Approval,
    CallWorkflow,
    Compute,
    ReceiveSignal,
    Update,
    WorkflowFailed,
    activity,
    current_attempt,
    durable,
)

mended: set[str] = set()
"""The runs whose activity works."""


@activity("advice.price", idempotent=True)
def price() -> int:
    """Fail until the run is in `mended`."""
    return {True: 3}[current_attempt().run_id.partition("/")[0] in mended]


@activity("advice.refuse")
def refuse() -> None:
    """Fail with a name that is no class."""
    raise WorkflowFailed("negative")


@activity("advice.connect", retry=True)
def connect() -> None:
    """Find no service."""
    raise ConnectionRefusedError("with a secret")


@durable
def held():
    """Be held by a bug."""
    return (yield from Compute("price", price))


@durable
def parent():
    """Be held by a child."""
    return (yield from CallWorkflow("child", held))


@durable
def failed():
    """Fail at a step."""
    return (yield from Compute("price", price).raises(KeyError))


@durable
def given_up():
    """Fail at a step that may have done its work."""
    return (yield from Compute("price", price).best_effort())


@durable
def refused():
    """Be held by an undeclared `WorkflowFailed`."""
    yield from Compute("check", refuse)


@durable
def parked():
    """Have a bug."""
    yield from ()
    return {}["typo"]


@durable
def retrying(attempts: int):
    """Retry a step, by default or a number of times."""
    step = Compute("connect", connect)
    yield from step.retry(attempts, first="1m") if attempts else step


@durable
def signalled():
    """Wait for a signal."""
    return (yield from ReceiveSignal("go", int))


@durable
def above():
    """Wait for a child that waits for a signal."""
    return (yield from CallWorkflow("child", signalled))


@durable
def updated():
    """Wait for an update."""
    return (yield from Update("add", int, lambda number: number))


@durable
def approved():
    """Wait for a decision."""
    return (yield from Approval("ok", "3?", int))
