"""The release check of a process that starts while another one is still the node of their data folder.

A web server reloads. Its new process starts while the old one, the *holder* of the folder's lock, still runs the node.
The new process takes over when the holder exits. A node refuses code on which its live runs do not replay, which is the
*release check* (`raftoral.runtime.definitions.checking.admission`). If that showed only at the takeover, the old
process would be gone, and no node would be left.

So the new process fetches the runs through the holder's API, and makes the same check at its own start. The takeover
checks again, since the runs continue meanwhile.
"""

from __future__ import annotations

from contextlib import closing
from typing import TYPE_CHECKING

from raftoral.interface.operations import definitions
from raftoral.registry import accepted
from raftoral.registry.loader import Loader
from raftoral.runtime.definitions.checking.admission import (
    activity_types_of,
    refusal_lines,
    refusal_of,
)
from raftoral.runtime.definitions.checking.batches import decode_batch
from raftoral.runtime.definitions.checking.check import STEP_LIMIT_S, check_release
from raftoral.runtime.definitions.checking.removals import Removal
from raftoral.runtime.execution.replays.guard import Guard
from raftoral.runtime.execution.replays.watchdog import Watchdog

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from raftoral.interface.operations.base import Transport
    from raftoral.registry.app import Registry
    from raftoral.runtime.definitions.checking.batches import Batch


async def check_beside(
    holder: Transport, node: int, registry: Registry, *, is_encrypted: bool
) -> None:
    """Raise `DefinitionRefused` if the node that ``holder`` reaches would refuse the code of ``registry``.

    Code that this node has run before is not checked, so a restart stays cheap, and a rollback possible.
    """
    loader = Loader(registry)
    types = activity_types_of(loader)
    own = accepted.functions_by_name(loader.declared_workflows())
    refused: list[str] = []
    is_new = False
    for name, functions in own.items():
        # The first batch of the workflow's runs also has the digests of the code that the node has run, in `accepted`.
        first = await _read(holder, name, "")
        digest = accepted.digest_of(functions, types, registry.newest_versions)
        # The node has run this code before, under the same conditions, such as the version of Python.
        if {digest, *accepted.conditions(functions)} <= {*first.accepted}:
            continue
        is_new = True
        # The guard aborts workflow code that computes for too long.
        with closing(Guard(Watchdog(STEP_LIMIT_S, uses_threads=True))) as guard:
            report = await check_release(functions, _batches(holder, name, first), guard)
        refused += refusal_lines(report, is_encrypted=is_encrypted)
    # New code must also not drop a workflow that is still in use.
    if is_new:
        deployed = {each.name for each in await holder.call(definitions.Definitions())}
        for name in sorted(deployed - own.keys()):
            refused += await _check_removal(holder, node, name)
    if refused:
        refused.append(
            'The running node keeps its code. A process that is never to take over from it needs role="client"'
        )
        raise refusal_of(refused)


async def _check_removal(holder: Transport, node: int, name: str) -> list[str]:
    """Return the lines of a refusal if a workflow is in use, and no other node has had it."""
    first = await _read(holder, name, "")
    # `nodes` has the members that have started with this workflow.
    if [*first.nodes] != [node]:
        return []
    removal = Removal(name)
    async for batch in _batches(holder, name, first):
        removal.add(batch)
    return refusal_lines(removal.report, is_encrypted=False)


async def _batches(holder: Transport, name: str, batch: Batch) -> AsyncIterator[Batch]:
    """Yield the first ``batch``, and those that follow it. Each has the cursor of the next in ``after``."""
    yield batch
    while batch.after:
        batch = await _read(holder, name, batch.after)
        yield batch


async def _read(holder: Transport, name: str, after: str) -> Batch:
    exported = await holder.call(definitions.LiveHistories(name, after, decrypt=True))
    return decode_batch(exported.data)
