"""Reads from histories which rows the application's databases must have.

A transactional step commits a *row* with its result, together with its SQL. If a failover of the database loses that
commit, the history still says that the step succeeded, and the run would build on it
(`raftoral.runtime.transactions.row_guard`). Finding such a loss takes a list of the rows that must exist.

If a table is *watched* for losses, the `ActivityEnded` of a successful step has the outcome ``done``, followed by a
digest of the table's name. This module turns those events into `Committed` records, which have what is needed to
compute a row's key. It only reads a Raft group's state; `raftoral.transactions.missing_rows` compares the records with
a table. Two helpers serve the handling of a loss: `completed_children` finds the children whose results a run builds
on, and `may_fork` says whether a fork can redo the lost steps. A *fork* is a new run that starts with a copy of the
first events of another run, its *source*.

A *generation* is one history of a run. A row's key contains the number of one. A retry starts a new generation, but
most steps keep their keys. A run's *lineage* distinguishes it from other runs that had its id.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from raftoral.codec import may_be_sealed
from raftoral.ids import RunId
from raftoral.machines import keyspace
from raftoral.machines.children import lineage
from raftoral.machines.records import runs
from raftoral.machines.retry import reuse
from raftoral.machines.runs import restored_runs
from raftoral.replay.attempt_outcomes import step_outcomes
from raftoral.replay.display.describe import step_name
from raftoral.replay.effects.sagas import OUTCOME, UNDO
from raftoral.replay.history import (
    ActivityEnded,
    AttemptOutcome,
    ChildEnded,
    ChildRequested,
    StepSkipped,
    decode,
    is_kind,
)
from raftoral.replay.transactional import Committed

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from raftoral.kv import Reader
    from raftoral.machines.records.runs import Run

PAGE_EVENTS: Final = 500
"""After how many events a page of runs ends."""

_DONE: Final = AttemptOutcome.DONE.encode()


def may_have_row(data: bytes) -> bool:
    """Return whether an event may end a step with a watched row, without decoding it."""
    return is_kind(data, ActivityEnded) and _DONE in data


def of_run(
    reader: Reader, run: Run, start: int = 0, decrypt: Callable[[bytes], bytes] | None = None
) -> list[Committed]:
    """Return the committed steps of a run's generation, from position ``start`` on."""
    events, times = runs.page(reader, run, start, run.length - start)
    return of_events(reader, run, start, events, times, decrypt)


def skipped(events: Sequence[bytes]) -> frozenset[str]:
    """Return the steps whose compensation an operator has skipped."""
    skips: list[Any] = [decode(data) for data in events if is_kind(data, StepSkipped)]
    return frozenset(each.path.removeprefix(UNDO) for each in skips)


def of_events(
    reader: Reader,
    run: Run,
    start: int,
    events: Sequence[bytes],
    times: Sequence[int],
    decrypt: Callable[[bytes], bytes] | None = None,
) -> list[Committed]:
    """Return the committed steps among the ``events`` that a run has from position ``start`` on.

    ``times`` has the time of each event. Without ``decrypt``, a step of an encrypted run keeps its call in encrypted
    (*sealed*) form, and has no activity's name.
    """
    ends = [offset for offset, data in enumerate(events) if may_have_row(data)]
    if not ends:
        return []
    # A history's times are on the run's own clock. If an operator has set the group's time back by an hour since the
    # run started, that clock is an hour ahead, and we subtract that to get wall-clock times.
    ahead = runs.clock_ahead(reader, run)
    # If the cluster was restored from a backup, the original may have worked until this time. Otherwise it is 0.
    restored_at = restored_runs.lost_until(reader)
    # The rows of a completed run may be purged, which is no loss. ``completed_at`` says from when on; 0 means never.
    completed_at = runs.end_time(reader, run) - ahead if run.status == runs.COMPLETED else 0
    copied, steps = _count_copied(reader, run), []
    for offset in ends:
        end: Any = decode(decrypt(events[offset]) if decrypt else events[offset])
        path, at = _path_of_row(end.path), times[offset] - ahead
        # A retry drops steps from the history, and leaves a `record` of each. If the new history may reuse the step's
        # result without another attempt, `record.answer` is the event with that result.
        record = reuse.find(reader, run.id, path) if run.retried else None
        # `may_have_row` has only searched the bytes. The step may have failed, or have no watched row.
        if not (end.ok and end.outcome):
            continue
        # In a fork, the rows of the copied steps belong to the source. That stays so if a retry of the fork has dropped
        # such a step and reused its result.
        is_copied = start + offset < copied
        is_reused_in_fork = run.forked_from and record and record.answer
        if is_copied or is_reused_in_fork:
            continue
        is_sealed = run.encrypted and not decrypt and may_be_sealed(end.call)
        # Suppose that the step committed at 09:00, and the backup is from 09:30. The original cluster may have
        # completed the run at 09:45, and purged its rows, which this history does not show. So for a step from before a
        # restore, a purge is possible from the step's own time on. `clock_offset` converts that time to the log's
        # clock.
        predates_restore = times[offset] + run.clock_offset < restored_at
        # The outcome is "done DIGEST".
        _done, _, table_digest = end.outcome.partition(" ")
        steps.append(
            Committed(
                run_id=run.id,
                lineage=lineage.of_run(run),
                first_generation=_first_generation(run, record),
                last_generation=run.generation,
                path=path,
                activity="" if is_sealed else step_name(end),
                sealed_call=end.call if is_sealed else b"",
                position=start + offset,
                at=at,
                started_at=run.started_at - ahead,
                completed_at=at if predates_restore else completed_at,
                table=table_digest,
            )
        )
    return steps


def _path_of_row(path: str) -> str:
    """Return the step that has written the row which the step at ``path`` reports. Usually that is the same step.

    But suppose that a run must undo ``debit``, and does not know whether that has committed. It finds that out in a
    step ``undo/debit#outcome``, whose row is that of ``debit``.
    """
    return path.removeprefix(UNDO).removesuffix(OUTCOME) if path.endswith(OUTCOME) else path


def _first_generation(run: Run, record: reuse.ReusableStep | None) -> int:
    """Return the earliest generation that a step's row may have in its key. The history does not say which it has.

    ``record`` is what a retry has left of the step, if it has dropped it from the history.
    """
    # The retry has given the step a new key, as after its compensation. `other` is the generation in that key.
    if record and not record.call:
        return record.other
    # Other steps keep their keys, and a retry does not change `key_generation`.
    return run.key_generation


def completed_children(
    reader: Reader, run: Run, start: int, requested: dict[str, RunId]
) -> dict[RunId, int]:
    """Return the children whose results a run has got from position ``start`` on, with the position of each.

    ``requested`` has the ids of the children that had been started and had not ended before ``start``, by the path of
    their step. This call brings it up to date.
    """
    events, _ = runs.page(reader, run, start, run.length - start)
    completed = {}
    for position, data in enumerate(events, start):
        if is_kind(data, ChildRequested):
            request: Any = decode(data)
            # A run does not get the result of a detached child.
            if not request.detached:
                requested[request.path] = request.id
        elif is_kind(data, ChildEnded):
            end: Any = decode(data)
            if (child := requested.pop(end.path, None)) and end.ok:
                completed[child] = position
    return completed


def _count_copied(reader: Reader, run: Run) -> int:
    """Return how many events a fork has copied from its source; 0 once it has continued as new."""
    if not run.forked_from:
        return 0
    first: Any = decode(runs.event(reader, run, 0))
    # `Run.forked_from` is like ``order-7@12``, for 12 copied events. If the history's first event is later than the
    # fork's start, the fork has continued as new, and this history has no copied events.
    return int(run.forked_from.rpartition("@")[2]) if first.at <= run.started_at else 0


def page(reader: Reader, after: bytes) -> tuple[list[Committed], bytes]:
    """Return the committed steps of a group's next runs, newest run first, and the ``after`` for the next page.

    ``after`` is empty for the first page, and the returned one is empty after the last.
    """
    # The index of all runs by their start time.
    prefix, events = keyspace.LISTS + keyspace.EVERYTHING, 0
    steps: list[Committed] = []
    for key, _ in reader.scan(prefix, after, reverse=True):
        if events >= PAGE_EVENTS:
            return steps, key
        # A key of this index is the prefix, eight bytes of start time, and the run's id.
        if run := runs.find(reader, RunId(key[len(prefix) + 8 :].decode())):
            steps += of_run(reader, run)
            events += 1 + run.length
    return steps, b""


def may_fork(reader: Reader, run: Run, lost: Sequence[Committed]) -> bool:
    """Return whether a fork at the first ``lost`` step would repeat only lost work, as far as the history shows.

    A fork repeats all later steps under new keys, so each of those that may have had an effect must be lost too.
    Otherwise its work would be done twice. Three kinds of run are ruled out:

    - a child, since no parent would wait for its fork;
    - a run whose first lost step is a compensation, since a fork cannot start there;
    - a run with children, since the fork replaces the run, and terminating that may stop those too.
    """
    # A child's id is its parent's, followed by a slash and more.
    is_child = "/" in run.id
    if is_child or lost[0].path.startswith(UNDO):
        return False
    events = runs.history(reader, run.id)
    if any(is_kind(data, ChildRequested) for data in events):
        return False
    later = [*map(decode, events[lost[0].position :])]
    effects = {path for path, each in step_outcomes(later).items() if each.may_have_effect}
    return effects <= {each.path for each in lost}
