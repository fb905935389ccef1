"""The records of the steps that need an operator's decision, so that finding them needs no replay.

order-7 charges a card, and the response is lost. The step is *in doubt*: it may have taken effect. If it must not be
repeated, it is *held* until an operator gives a *verdict* on it. Its record can then pass through three states:

    open      The step is held. A verdict or the step's end removes the record.
    ended     The order was cancelled, so the step has ended, but it is still in doubt. The customer may have paid,
              so the record stays, also beyond the end of the run or of its generation (its current history).
    checked   The run is trying to find out the outcome by itself. The record is not *listed* for operators meanwhile.

The last state arises in a *saga*: a block of steps that are undone if the run fails or is cancelled, each by its
*compensation* at the path ``undo/<step>``. Before it refunds a charge that is in doubt, the saga must know whether the
charge was made. So it attempts it again, as the step ``undo/charge#outcome``.

Work that was not undone gets an ended record too: a compensation that has failed, since the workflow may have caught
that failure, and a step whose work a cancelled run could not undo.

The run's own record summarizes these in `Run.first_hold`: the kind, the activity and the error of the first one, or
nothing. Each function that writes returns the run with that summary, for the caller to store.
"""

from __future__ import annotations

from itertools import chain
from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.codec import pack_record, unpack_record
from raftoral.machines import keyspace
from raftoral.replay.effects.sagas import OUTCOME, UNDO
from raftoral.replay.history import (
    ActivityEnded,
    AttemptFailed,
    AttemptOutcome,
    StepResolved,
    StepSkipped,
)

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from raftoral.ids import RunId
    from raftoral.kv import Reader, Transaction
    from raftoral.machines.records.runs import Run
    from raftoral.replay.history import Event

HELD, IN_DOUBT, CHECKED = "held", "in_doubt", "checked"
"""The kinds of `Run.first_hold`, for a record that is open, ended or checked."""

# The sections of a run's keys. Checked records are stored with the ended ones.
_OPEN: Final = b"H/"
_ENDED: Final = b"D/"
_LAST_RESOLVED: Final = b"L"

_GENERATION_DIGITS_MAX: Final = 18
"""A number with more digits might not fit into the 64 bits that a key has for it."""


class Hold(NamedTuple):
    """A step that has needed a verdict ``since`` that time.

    A run that continues as new starts a fresh history, and may then have another step `charge`. ``keys`` tells the two
    apart: it is the run's `Run.key_generation` when the step ran, a number that each continue-as-new changes.
    ``once`` says whether the step is ``at_most_once``.
    """

    path: str
    keys: int
    activity: str
    error: str
    since: int
    in_doubt: bool
    once: bool
    has_ended: bool = False
    is_checked: bool = False
    """Whether its saga is retrying the step to find out its outcome, so that no verdict is needed yet."""

    def name(self, run: Run) -> str:
        """Return the name by which operators know the step: ``charge``, or ``charge@2`` in an earlier generation."""
        return self.path if self.keys == run.key_generation else f"{self.path}@{self.keys}"


def find(reader: Reader, run: Run, name: str) -> Hold | None:
    """Return the record with this `Hold.name`, or None."""
    # The name may be that of an open step, or of an ended one in the current generation.
    keys = [_open_key(run, name), _ended_key(run, run.key_generation, name)]
    path, _, generation = name.rpartition("@")
    # Or it is like ``charge@2``, an ended step of generation 2.
    if generation.isdecimal() and len(generation) <= _GENERATION_DIGITS_MAX:
        keys.append(_ended_key(run, int(generation), path))
    # A run without ``first_hold`` has no records, which spares the reads.
    data = next(filter(None, map(reader.get, keys)), None) if run.first_hold else None
    return None if data is None else Hold(*unpack_record(data))


def of_run(reader: Reader, run: Run) -> Iterator[Hold]:
    """Yield a run's records, those of open steps first."""
    for section in (_OPEN, _ENDED):
        for _, data in reader.scan(keyspace.run_prefix(run.id) + section):
            yield Hold(*unpack_record(data))


def listed(reader: Reader, run: Run) -> Iterator[Hold]:
    """Like `of_run`, but only the records of steps that need a verdict now."""
    return (each for each in of_run(reader, run) if not each.is_checked)


def first_in_doubt(reader: Reader, run_id: RunId) -> Hold | None:
    """Return the first open step of a run that is held in doubt, or None."""
    stored = reader.scan(keyspace.run_prefix(run_id) + _OPEN)
    holds = (Hold(*unpack_record(data)) for _, data in stored)
    return next((each for each in holds if each.in_doubt and not each.is_checked), None)


def summarized(reader: Reader, run: Run) -> Run:
    """Return the run with the `Run.first_hold` of its records."""
    # Prefer a record that is listed, and otherwise take a checked one.
    first = next(chain(listed(reader, run), of_run(reader, run)), None)
    if first is None:
        return run._replace(first_hold=())
    if first.is_checked:
        kind = CHECKED
    elif first.has_ended:
        kind = IN_DOUBT
    else:
        kind = HELD
    return run._replace(first_hold=(kind, first.activity, first.error))


def add(txn: Transaction, run: Run, event: AttemptFailed, now: int) -> Run:
    """Record that a failed attempt has held its step.

    If that step is ``undo/charge#outcome``, its record replaces that of `charge`, so that operators see only one.
    """
    # For any other step, this deletes an ended record at its own path, if there is one.
    txn.delete(_ended_key(run, run.key_generation, _checked_step(event.path)))
    # A failure is [the error's name, its message, its details].
    name, _, details, *_ = event.error
    in_doubt = isinstance(details, dict) and details.get("outcome") == AttemptOutcome.UNKNOWN
    since = _new_hold_time(txn, run, now)
    # ``event.held`` is the activity's name if the failure holds the step, and otherwise empty.
    activity, error = event.held, str(name)
    _put(
        txn, run, Hold(event.path, run.key_generation, activity, error, since, in_doubt, event.once)
    )
    return summarized(txn, run)


def remove(txn: Transaction, run: Run, hold: Hold) -> Run:
    """Remove a record, and remember its time for `_last_resolved`."""
    txn.delete(_key(run, hold))
    if hold.since > _last_resolved(txn, run):
        txn.put(keyspace.run_prefix(run.id) + _LAST_RESOLVED, keyspace.u64(hold.since))
    return summarized(txn, run)


def _new_hold_time(reader: Reader, run: Run, now: int) -> int:
    """Return the ``since`` for a new record, which is later than that of any record that `remove` has removed.

    A verdict names its record by this time. Suppose that the verdict "attempt it again" arrives twice, and the step is
    held again in between. The second copy must not match the new record, even if the clock has stood still.
    """
    return max(now, _last_resolved(reader, run) + 1)


def _last_resolved(reader: Reader, run: Run) -> int:
    """Return the latest ``since`` of a record that was removed; 0 if there was none."""
    return keyspace.number_of(reader.get(keyspace.run_prefix(run.id) + _LAST_RESOLVED))


def on_attempt_failed(txn: Transaction, run: Run, path: str) -> Run:
    """Handle a failed attempt that will be retried.

    If it is at ``undo/charge#outcome``, the saga is still finding out the outcome of `charge`. That step's record
    becomes checked, and is no longer listed.
    """
    hold = find(txn, run, _checked_step(path)) if path.endswith(OUTCOME) else None
    if hold is None or hold.is_checked:
        return run
    _put(txn, run, hold._replace(is_checked=True))
    return summarized(txn, run)


def on_checked_again(txn: Transaction, run: Run, hold: Hold) -> Run:
    """Handle the verdict that the held step ``undo/charge#outcome``, whose record is ``hold``, be attempted again.

    When that step was held, `add` deleted the record of `charge`. Now the saga goes on finding out the outcome, so
    `charge` gets its checked record back. The hold of any other kind of step changes nothing.
    """
    if not (hold.in_doubt and hold.path.endswith(OUTCOME)):
        return run
    _put(txn, run, hold._replace(path=_checked_step(hold.path), has_ended=True, is_checked=True))
    return summarized(txn, run)


def on_step_ended(txn: Transaction, run: Run, event: ActivityEnded, *, matters: bool) -> Run:
    """Remove the record of a step, or keep it as ended if its outcome is unknown and ``matters``.

    An outcome does not matter if the step only sent a request for an approval that has since been withdrawn.
    """
    # The end of ``undo/charge#outcome`` also decides on the record of `charge`.
    for path in dict.fromkeys((event.path, _checked_step(event.path))):
        if (hold := find(txn, run, path)) is not None:
            _end(txn, run, hold, in_doubt=matters and event.outcome == AttemptOutcome.UNKNOWN)
            run = summarized(txn, run)
    return run


def add_ended(
    txn: Transaction,
    run: Run,
    path: str,
    activity: str,
    error: str,
    now: int,
    *,
    in_doubt: bool = False,
) -> Run:
    """Record work that may have been done, or that was not undone, unless its step has a record already."""
    if find(txn, run, path) is None:
        since = _new_hold_time(txn, run, now)
        _put(
            txn,
            run,
            Hold(
                path,
                run.key_generation,
                activity,
                error,
                since,
                in_doubt,
                once=False,
                has_ended=True,
            ),
        )
    return summarized(txn, run)


def on_skipped(txn: Transaction, run: Run, path: str) -> Run:
    """Handle an operator's decision to skip the compensation at ``path``, such as ``undo/charge``.

    That removes its record, and those of ``undo/charge#outcome`` and of `charge`.
    """
    for each in (path, path + OUTCOME, path.removeprefix(UNDO)):
        if (hold := find(txn, run, each)) is not None:
            run = remove(txn, run, hold)
    return run


def on_run_ended(txn: Transaction, run: Run, *, keeps_compensations: bool) -> Run:
    """End the steps that are still held, and list those again that were being checked.

    A record stays if its step is in doubt. With ``keeps_compensations``, so does that of a held compensation, since its
    work was not undone.
    """
    for hold in [each for each in of_run(txn, run) if each.is_checked or not each.has_ended]:
        _end(txn, run, hold, in_doubt=hold.in_doubt)
        # `_end` has deleted the record unless it was in doubt. Put that of a compensation back, as ended.
        if keeps_compensations and not hold.in_doubt and hold.path.startswith(UNDO):
            _put(txn, run, hold._replace(has_ended=True))
    return summarized(txn, run)


def on_restored(txn: Transaction, run: Run) -> None:
    """Put all of a run's records in doubt, after the cluster was restored from a backup.

    The original cluster may have attempted those steps again after the backup was taken.
    """
    for hold in [*of_run(txn, run)] if run.first_hold else ():
        _put(txn, run, hold._replace(in_doubt=True))


def rebuild(txn: Transaction, run: Run, events: Iterable[Event], now: int) -> Run:
    """Record the steps that are still held at the end of ``events``.

    These are the first events of an earlier history, from which a retried or forked run continues.
    """
    held: dict[str, AttemptFailed] = {}
    for event in events:
        if isinstance(event, AttemptFailed) and event.held:
            held[event.path] = event
        elif held and isinstance(event, ActivityEnded | StepResolved | StepSkipped):
            held.pop(event.path, None)
            # Skipping ``undo/charge`` also ends the hold of ``undo/charge#outcome``.
            held.pop(event.path + OUTCOME, None)
    for event in held.values():
        run = add(txn, run, event, now)
    return summarized(txn, run) if run.first_hold else run


def _checked_step(path: str) -> str:
    """Return ``charge`` for ``undo/charge#outcome``, the step that finds out its outcome. Other paths stay."""
    return path.removeprefix(UNDO).removesuffix(OUTCOME) if path.endswith(OUTCOME) else path


def _end(txn: Transaction, run: Run, hold: Hold, *, in_doubt: bool) -> None:
    """Delete a record, or turn it into an ended one if the step is ``in_doubt``."""
    txn.delete(_key(run, hold))
    if in_doubt:
        _put(txn, run, hold._replace(in_doubt=True, has_ended=True, is_checked=False))


def _put(txn: Transaction, run: Run, hold: Hold) -> None:
    txn.put(_key(run, hold), pack_record([*hold]))


def _key(run: Run, hold: Hold) -> bytes:
    return _ended_key(run, hold.keys, hold.path) if hold.has_ended else _open_key(run, hold.path)


def _open_key(run: Run, path: str) -> bytes:
    return keyspace.run_prefix(run.id) + _OPEN + path.encode()


def _ended_key(run: Run, generation: int, path: str) -> bytes:
    return keyspace.run_prefix(run.id) + _ENDED + keyspace.u64(generation) + path.encode()
