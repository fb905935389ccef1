"""Keep the generation number of a purged run's id for as long as the run may have descendants.

The id of a child contains its parent's id and *generation*, the number of the parent's history. Suppose that import-1
starts the child ``import-1/0/watch``, which runs for a year. The parent ends and is purged, and a user starts a new
import-1. If that run counted from 0 again, its child would get the id of the one that is still live.

So a top-level run gets a *counter* with its first child. The counter is empty until the run is purged. From then on it
holds the last generation, and a new run with that id starts at the next one: its child is ``import-1/1/watch``.

Counters must not pile up. When the run's id becomes free, its counter is due for a *survey*: the group's leader looks
for descendants in all groups (`raftoral.runtime.control.sweeps.generation_counters`), and drops the counter once none
is left. These times are in the group's *age*, its total uptime.
"""

from __future__ import annotations

from itertools import islice, takewhile
from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.codec import pack_record, unpack_record
from raftoral.errors import UsageError
from raftoral.ids import RunId
from raftoral.machines import keyspace
from raftoral.machines.records import runs

if TYPE_CHECKING:
    from raftoral.kv import Reader, Transaction
    from raftoral.machines import commands
    from raftoral.machines.records.runs import Run

SURVEY_EVERY_MS: Final = 86_400_000
"""How long after a survey that found descendants the next one is due."""


class _Counter(NamedTuple):
    """The last ``generation`` of a purged run, and the group's age at which a survey is ``due``."""

    generation: int
    due: int


def _key(run_id: str) -> bytes:
    return keyspace.GENERATION_COUNTERS + run_id.encode()


def _due_key(run_id: str, due: int) -> bytes:
    return keyspace.DUE_COUNTERS + keyspace.u64(due) + run_id.encode()


def _find(reader: Reader, run_id: str) -> _Counter | None:
    """Return the counter of a purged run, or None."""
    data = reader.get(_key(run_id))
    return _Counter(*unpack_record(data)) if data else None


def _put(txn: Transaction, run_id: str, counter: _Counter) -> None:
    txn.put(_key(run_id), pack_record(counter))
    txn.put(_due_key(run_id, counter.due), b"")


def drop(txn: Transaction, run_id: str) -> None:
    """Delete the counter of an id, if it has one."""
    if (counter := _find(txn, run_id)) is not None:
        txn.delete(_due_key(run_id, counter.due))
    txn.delete(_key(run_id))


def add(txn: Transaction, run: Run) -> None:
    """Give a top-level run that requests a child its counter, unless an old release without counters has started it."""
    # Only the id of a child has a slash.
    if "/" in run.id or txn.get(_key(run.id)) is not None:
        return
    # A run's *rules* are the flags for the behaviour of the release that started it.
    if runs.rules_of(txn, run).counts_for_descendants:
        txn.put(_key(run.id), b"")


def keep(txn: Transaction, run: Run) -> None:
    """Store the generation of a run that is being purged, if it has a counter."""
    # The first survey is due when the id becomes free: `id_retention` after the group's age at the run's end.
    if "/" not in run.id and txn.get(_key(run.id)) == b"":
        _put(txn, run.id, _Counter(run.generation, run.ended_age + run.id_retention))


def is_kept(reader: Reader, run_id: RunId) -> bool:
    """Return whether a purged run with this id may have descendants."""
    return _find(reader, run_id) is not None


def take_over(txn: Transaction, run_id: RunId) -> int:
    """Pass the counter of a purged run to a new run with its id; return the lowest generation for that run."""
    if "/" in run_id or (counter := _find(txn, run_id)) is None:
        return 0
    txn.delete(_due_key(run_id, counter.due))
    txn.put(_key(run_id), b"")
    return counter.generation + 1


def due_for_survey(reader: Reader, age: int, limit: int) -> dict[RunId, int]:
    """Return the generations of at most ``limit`` ids whose survey is due at the group's ``age``."""
    # The index is sorted by due time, so all keys below ``end`` are due.
    end, prefix_length = _due_key("", age + 1), len(_due_key("", 0))
    keys = (key for key, _ in islice(reader.scan(keyspace.DUE_COUNTERS), limit))
    ids = [RunId(key[prefix_length:].decode()) for key in takewhile(end.__gt__, keys)]
    return {each: counter.generation for each in ids if (counter := _find(reader, each))}


def record_survey(txn: Transaction, command: commands.SurveyedCounters, age: int) -> None:
    """Drop the counters of ids without descendants, and set the time of the next survey for the others."""
    if len(command.run_ids) != len(command.generations):
        raise UsageError("expected a generation for each run id")
    # The ids for which the survey has found descendants.
    kept = {*command.kept}
    for run_id, generation in zip(command.run_ids, command.generations, strict=True):
        counter = _find(txn, run_id)
        # Without this counter, a new run has taken the id since the survey, whose result is then outdated.
        if counter is not None and counter.generation == generation:
            drop(txn, run_id)
            if run_id in kept:
                _put(txn, run_id, _Counter(generation, age + SURVEY_EVERY_MS))
