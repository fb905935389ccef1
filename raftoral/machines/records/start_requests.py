"""Keeps the request of a *parked start*: a child or scheduled run that no deployed version accepts yet.

`order` calls the child `invoice`, whose code is deployed ten minutes later. The child is created all the same, but
*parked* (blocked), without a version or a node that executes it. When the code arrives, the child must start with the
options that its parent gave, such as its queue. So its `StartRun` is stored here, without the input, which is in the
run's history. `raftoral.machines.starts.parked_starts` explains the rest.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from raftoral.errors import UsageError
from raftoral.ids import NO_NODE, Epoch, Version
from raftoral.machines import commands, keyspace
from raftoral.machines.records import runs
from raftoral.machines.records.park_kinds import Kind

if TYPE_CHECKING:
    from raftoral.ids import RunId
    from raftoral.kv import Reader, Transaction
    from raftoral.machines.records.runs import Run


def park(txn: Transaction, run: Run, request: commands.StartRun) -> Run:
    """Store a refused request, and return its run as parked for that refusal, without a version or an owner."""
    if len(request.refusal) != 2:
        raise UsageError("a refusal is the name of an error, and its message")
    _error_name, message = request.refusal
    txn.put(keyspace.start_request_key(run.id), replace(request, input=b"").encode())
    # Version 0 means that it has no code yet, and ``unstarted`` that its start was refused. The epoch, which numbers a
    # run's owners, is 0 too. ``reason`` is the text for operators, and ``refusal_kind`` says the same to code.
    return run._replace(
        version=Version(0),
        unstarted=True,
        owner=NO_NODE,
        epoch=Epoch(0),
        status=runs.PARKED,
        reason=f"it cannot start: {message}",
        refusal_kind=Kind.REFUSED_START,
    )


def get(reader: Reader, run_id: RunId) -> commands.StartRun:
    """Return the request of a run that is a parked start, or has ended as one."""
    request = commands.decode(reader.get(keyspace.start_request_key(run_id)) or b"")
    assert isinstance(request, commands.StartRun), "a parked start keeps its request"
    return request


def remove(txn: Transaction, run_id: RunId) -> None:
    """Delete the request of a run that has started."""
    txn.delete(keyspace.start_request_key(run_id))
