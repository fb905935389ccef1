"""Decides whose settings a schedule has, when code and operators both write it.

Three parties *put* (store) a schedule. Each is a ``source``:

    REGISTRY   a `raftoral.Schedule` in the application's registry, the list of its workflows and schedules
    CALLER     a call of ``put_schedule`` in the application's code
    OPERATOR   a person who edits the schedule

Code repeats its put at every start. Suppose that an operator moves `nightly` from 03:00 to 05:00. A restart of the same
code must not move it back, but a release that declares 04:00 must take effect. So each schedule has a `Record` of the
settings that code has put (``known``), and of whether an operator's edit is in force (``is_overridden``).
`declarations.accept` updates it, and lets only changed settings end the edit.

A release may move a schedule from a call into the registry, while nodes of the previous release still make the call. So
the registry wins over calls.

During a rollout, the registries of the nodes differ. Group 0, the Raft group that manages the cluster, decides which
`raftoral.Schedule` is in force (`raftoral.machines.cluster.schedule_votes`), and the schedule's own group then gets a
put or a drop. Each carries the time of its decision, so a late one cannot undo a newer one. `Standing` keeps that time,
also after a drop.

Releases before 3.0 kept no `Record`. For their schedules, `admit` has to guess which settings came from code, until the
first put by code. An empty ``record.source`` marks that case.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.codec import pack_record, unpack_record
from raftoral.errors import UsageError
from raftoral.machines import declarations
from raftoral.machines.declarations import CALLER, OPERATOR, REGISTRY, Record

if TYPE_CHECKING:
    from raftoral.kv import Reader, Transaction
    from raftoral.machines.commands import PutSchedule

_DECLARATIONS: Final = b"J/d/"
_STANDING: Final = b"J/r/"


class Standing(NamedTuple):
    """The last decision of group 0 that has reached a schedule: when it was made, and whether code declares it.

    A release may drop a schedule from its registry, and then be rolled back. So the other fields keep what the schedule
    needs to continue: the reason of its pause, a digest of its ``calendar``, its first time without a run
    (``next_at``), and when it was removed.
    """

    decided_at: int = 0
    is_declared: bool = False
    paused: str | None = None
    calendar: str = ""
    next_at: int = 0
    removed_at: int = 0


def digest(*settings: object) -> str:
    """Return the text by which settings are compared."""
    return blake2b(pack_record(settings), digest_size=16).hexdigest()


def standing(reader: Reader, schedule: str) -> Standing:
    """Return the standing of a schedule, which need not exist."""
    data = reader.get(_STANDING + schedule.encode())
    return Standing() if data is None else Standing(*unpack_record(data))


def set_standing(txn: Transaction, schedule: str, new: Standing) -> None:
    """Store the standing of a schedule."""
    txn.put(_STANDING + schedule.encode(), pack_record(new))


def record_of(reader: Reader, schedule: str) -> Record:
    """Return the record of a schedule's declarations. Its ``source`` is empty if no put by code has been recorded."""
    return declarations.find(reader, _DECLARATIONS + schedule.encode()) or Record(
        source="", is_overridden=False, known=[]
    )


def is_edited(reader: Reader, schedule: str) -> bool:
    """Return whether an operator's settings are in force instead of those of the code."""
    return record_of(reader, schedule).is_overridden


def forget(txn: Transaction, schedule: str) -> None:
    """Delete the record of a schedule that is dropped. The time of its last decision stays."""
    if txn.get(key := _DECLARATIONS + schedule.encode()) is not None:
        txn.delete(key)
    if (old := standing(txn, schedule)).decided_at:
        set_standing(txn, schedule, Standing(old.decided_at))


def admit(txn: Transaction, command: PutSchedule, new: str, current: str, as_in_2_0: str) -> bool:
    """Record a put, and return whether its settings take effect.

    ``new`` is the `digest` of those settings. ``current`` is that of the stored schedule, or empty if there is none.
    ``as_in_2_0`` is what ``new`` would be for a spec that an earlier release has stored, without `Spec.input_digest`.
    """
    key, old = _DECLARATIONS + command.schedule.encode(), standing(txn, command.schedule)
    # A schedule without a record may be from before release 3.0, which recorded no puts. Assume that code has put its
    # current settings, so that a repetition of that put counts as no change.
    record = declarations.find(txn, key) or Record(
        source="", is_overridden=False, known=[current] if current else []
    )
    if command.source == OPERATOR:
        # An edit overrides the code, unless it returns to the settings that the code has declared last. With no known
        # settings, the operator is creating the schedule, and there is nothing to override.
        if record.known:
            declarations.store(txn, key, record._replace(is_overridden=new != record.known[-1]))
        return True
    if not record.source:
        # Earlier releases computed the digest from less of the input. So unchanged code now puts `new`, where the
        # stored schedule has `as_in_2_0`. Replace that, or the upgrade would look like a change of the settings.
        record = record._replace(
            known=[new if each == as_in_2_0 else each for each in record.known]
        )
    if command.source == REGISTRY:
        # Several nodes carry out each decision of group 0, so the same put may arrive again.
        is_repeated = command.decided_at == old.decided_at
        # An outdated decision changes nothing, and a repeated one does not undo an operator's edit.
        if command.decided_at < old.decided_at or (is_repeated and record.is_overridden):
            return False
        set_standing(txn, command.schedule, Standing(command.decided_at, is_declared=True))
        return declarations.accept(txn, key, record, REGISTRY, new)
    if command.source != CALLER:
        raise UsageError(f"{command.source!r:.60} is not a source of schedules")
    # A special case for a schedule with no recorded put, as from before release 3.0. Suppose that the stored schedule
    # has a time zone, and the code's call passes none. An operator may have added the zone, so the caller's node has
    # copied it into this put. `new` is then the digest with the zone, and `stated` the one without. In any other put,
    # `stated` is empty.
    if command.stated and not record.source:
        # Record `stated` as what the code declares, and the omitted settings as an operator's edit.
        edited = Record(CALLER, is_overridden=True, known=[*record.known, command.stated])
        declarations.store(txn, key, edited)
        # A call that only repeats known settings does not undo an edit that has been recorded.
        return not (record.is_overridden and new in record.known)
    if not old.is_declared:
        return declarations.accept(txn, key, record, CALLER, new)
    # The registry declares this schedule. A call with settings that the schedule has had is ignored, since it may come
    # from the previous release. Any other call is a mistake.
    if new not in (*record.known, current):
        raise UsageError(
            f"schedule {command.schedule} is declared by a `Schedule` in the application; change that. For an edit "
            "that lasts until then, use `raftoral schedules put`, or pass `edit=True`"
        )
    return False
