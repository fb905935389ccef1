"""An application whose activity records in the file `GROWTH_JOURNAL` which process ran it."""

import os
from pathlib import Path

from raftoral import Compute, Flow, ReceiveSignal, Registry, activity, current_attempt, durable


@activity("note")
async def note() -> int:
    """Append the run's id to the journal; return the process id."""
    with Path(os.environ["GROWTH_JOURNAL"]).open("a") as journal:  # noqa: ASYNC230
        journal.write(f"{current_attempt().run_id}\n")
    return os.getpid()


@durable
def quick() -> Flow[int]:
    """Take one step."""
    return (yield from Compute("note", note))


@durable
def patient() -> Flow[int]:
    """Take one step after a signal."""
    yield from ReceiveSignal("go")
    return (yield from Compute("note", note))


registry = Registry(workflows=[quick, patient], activities=[note])
