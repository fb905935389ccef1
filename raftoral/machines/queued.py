"""Runs that wait in a queue before they begin, and keep their permit to their end.

Such a run is paused until its queue lets it go on. The queue is often in another group, so both talk by the
outbox: nothing is lost, nothing counts twice. The permit belongs to the run and not to a node, so it needs
no lease: however many owners the run has, it is one run.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import TYPE_CHECKING, Final

from raftoral.ids import NOBODY
from raftoral.machines import outbox, runs
from raftoral.machines.commands import AskPermits
from raftoral.machines.outbox import Say

if TYPE_CHECKING:
    from raftoral.ids import RunId
    from raftoral.machines.runs import Run
    from raftoral.machines.step import Step


REASON: Final = "it waits in queue "


def ask(step: Step, run: Run, queue: str, key: str, priority: int) -> Run:
    """Return the run with a place in a queue, and ask there for its permit."""
    outbox.check_room(step.txn)
    name = f"R{blake2b(f'{run.id} {step.index}'.encode(), digest_size=16).hexdigest()}"
    command = AskPermits(
        NOBODY, name, 1, [], [1], [queue], [key], [priority], [step.now], run_id=run.id
    )
    outbox.post(step, Say(queue, command.encode()))
    return run._replace(queue=(name, queue, key, priority))


def reason_of(run: Run) -> str:
    """Return why a run is paused that waits in its queue."""
    return f"{REASON}{run.queue[1]}"


def waits(run: Run) -> bool:
    """Return whether a run waits in its queue."""
    return bool(run.queue) and run.paused == reason_of(run)


def ask_again(step: Step, run_id: RunId) -> None:
    """Ask for the permit of a live run once more; if it goes on already, it does."""
    run = runs.find(step.txn, run_id)
    if run is not None and run.queue:
        runs.put(step.txn, ask(step, run, *run.queue[1:]), run)


def leave(step: Step, run: Run) -> None:
    """Give back what a run has of its queue, if it has one: it has ended."""
    if run.queue:
        name, queue, *_ = run.queue
        outbox.post(step, Say(queue, AskPermits(NOBODY, name, 2, ended=[name]).encode()))
