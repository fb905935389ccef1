"""Replays a stored history on the run's own code, to learn what its events do not show.

A run is terminated while it refunds a charge. That attempt has left no event, so the history looks as if no refund had
started. A replay arrives at the same point, and shows the pending refund. The checks of retries and forks ask such
questions here.

The replay is a *trial*: it executes no activity, and stores nothing.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeVar

from raftoral.errors import RunConflict, UnknownDefinition
from raftoral.runtime.execution.replays import trial_inputs
from raftoral.runtime.execution.replays.trials import CannotTell, Trials

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from raftoral.machines.records import runs
    from raftoral.registry.definition import Definition
    from raftoral.replay.interpreter import Replay
    from raftoral.runtime.control.starts import Starts

T = TypeVar("T")


async def inspect_run(
    starts: Starts,
    trials: Trials,
    run: runs.Run,
    stored: Sequence[bytes],
    read: Callable[[Replay], T],
    code: Definition | None = None,
) -> T:
    """Replay the ``stored`` events on a run's own code, or on the given ``code``, and return ``read(replay)``.

    Raises `UnknownDefinition` if this node lacks that code, and `RunConflict` if the events do not replay on it.
    """
    # This node's replica of the deployed versions may lag. If it lacks the version, `find` lets it catch up, and raises
    # if the version is still missing.
    await starts.definitions.find(run.name, run.version)
    # A version's code may have been replaced by a correction. The run's `meaning_hash` names the revision that it had.
    code = code or starts.definitions.find_revision(run.name, run.version, run.meaning_hash)
    if code is None or trials.why_missing(code):
        raise UnknownDefinition(f"this node lacks the code of run {run.id}")
    # A sealer encrypts and decrypts a run's values.
    sealer = starts.routing.encryption.sealer() if run.encrypted else None
    events = await trial_inputs.plain_events(sealer, stored)
    try:
        return await trials.inspect(run.id, code, events, read)
    except CannotTell:
        # The original error may quote the run's values, and this one travels to other nodes unencrypted. So it is
        # dropped, and `quoting("")` marks the new message as free of such data.
        raise RunConflict(f"run {run.id} does not replay on {code}").quoting("") from None
