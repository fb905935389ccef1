"""Gives a worker the earlier rows of a run that a transactional step must find before it commits.

Each transactional step commits a *row* with its result. A failover of the database loses a debit that a worker has
committed, so the credit that follows must not commit. The run's *owner*, the node that executes it, may have no access
to that database. So it cannot look for the debit's row itself, as `raftoral.runtime.transactions.row_guard` does.

Instead it sends the run's newest rows of each table with the credit, and the worker looks for those of its own table
inside its transaction. A database loses only its newest commits, so those rows stand for the older ones.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from raftoral.replay.effects.sagas import UNDO
from raftoral.runtime.transactions import committed_steps

if TYPE_CHECKING:
    from raftoral.kv import Reader
    from raftoral.replay.transactional import Committed
    from raftoral.runtime.execution.driver.driver import CachedRun

ROWS_PER_TABLE: Final = 16


@dataclass(slots=True)
class NewestRows:
    """The newest committed steps of a run, by the digest of their table's name. The owner keeps this in memory.

    It covers the first ``position`` events of the history with the number ``generation``. A retry starts another.
    """

    generation: int
    position: int = 0
    by_table: dict[str, deque[Committed]] = field(default_factory=dict)


def for_attempt(reader: Reader, cached: CachedRun, path: str) -> list[list[Any]]:
    """Return the fields of each row that an attempt of the step at ``path`` must find.

    They travel to the worker with the attempt's other details, in the otherwise unused field `StepInfo.failure`.
    """
    # `cached` is what the owner keeps in memory for the run: its record, its replay, and the rows found so far.
    run, replay, rows = cached.core.run, cached.core.replay, cached.newest_rows
    assert replay is not None, "a step is due only in a replay"
    if rows is None or rows.generation != run.generation:
        rows = cached.newest_rows = NewestRows(run.generation)
    # Add the steps that have committed since the last call. The events of an encrypted run must be decrypted.
    decrypt = cached.core.decrypted.event if cached.core.decrypted else None
    for each in committed_steps.of_run(reader, run, rows.position, decrypt):
        rows.by_table.setdefault(each.table, deque(maxlen=ROWS_PER_TABLE)).append(each)
    rows.position = run.length
    skipped = replay.compensations.skipped
    # An operator can give up on the lost debit by skipping its compensation, the step that would undo it. The debit's
    # row then need not be found. The other compensations, whose paths start with `UNDO`, may go ahead at once. Ordinary
    # steps may do so only after the debit's saga has run its compensations, which puts the debit into `unwound`.
    excused = skipped if path.startswith(UNDO) else skipped & replay.compensations.unwound
    return [
        [*each] for steps in rows.by_table.values() for each in steps if each.path not in excused
    ]
