"""Remembers the children that a run started before a retry, and that it may request again.

An order fails because its child `pay` has failed, after charging the card. The order is retried, and calls `pay` again,
which should continue from its failure. But a child expires by its own retention, and leaves no trace. If that has
happened, the child's group would take the request for a first start, and the card would be charged twice.

Only the parent can know that the child has existed. So its retry stores an `EarlierChild` for each such step. When the
parent's group sends the `Begin` that starts a child, it reads the record:

    the record             the start
    has the same call      `must_exist`: it fails if the child has expired
    has another call       replaces the child, at a `first_generation` that no earlier child has had
    is missing             is an ordinary one

A *generation* is the number of one history of a run. Idempotency keys contain it, which is why a new child must not
repeat one. A retry raises the parent's ``generation``, but not its ``key_generation``, which is the one in the ids of
its children. So `pay` has the same id before and after the retry.

A retry may also reuse the recorded end of a child, which is then not started at all. `needed` lists the other awaited
children, so that a retry can be refused beforehand if one of them has expired.

A child whose start was refused has done nothing, and may start after the retry. Its step gets the mark `_NEVER_STARTED`
in place of a record.

The *policy* of a `Begin` says what to do with an existing child. A retried parent has four: `RESUME` continues it,
`RESUME_ANEW` does so with new idempotency keys, `RESTART` replaces it, and `REVIVE` continues it only if the parent's
end had stopped it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.codec import is_tagged, pack_record, trim_defaults, unpack, unpack_record
from raftoral.ids import Index, Millis, RunId
from raftoral.kv import Overlay
from raftoral.machines import commands, keyspace, send_queue
from raftoral.machines.children import children
from raftoral.machines.records import runs
from raftoral.machines.retry import deferred, outcomes, truncation
from raftoral.machines.retry.refused_children import START_ERRORS
from raftoral.machines.send_queue import Begin
from raftoral.replay import child_ids
from raftoral.replay.history import ChildEnded, ChildRequested, encode

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from raftoral.kv import Reader
    from raftoral.machines.context import CommandContext
    from raftoral.machines.records.runs import Run
    from raftoral.replay.history import Event

_NEVER_STARTED: Final = b"never started"
"""Stored in place of a record if the child's start was refused."""

GENERATIONS_PER_RETRY: Final = 1_000_000
"""A child that replaces another starts this many generations later for each retry of its parent.

The parent cannot know how many generations an expired child has used, so it leaves a wide gap.
"""


class EarlierChild(NamedTuple):
    """A step's child from before a retry.

    ``request`` is a digest of its workflow and input. ``since`` is the log index of the first retry after that request.
    """

    request: bytes
    since: Index
    has_changed: bool = False
    """Whether an earlier retry has recorded a different call for the step.

    If the step called ``pay(5)``, and ``pay(7)`` after a retry, the existing child may still be that of ``pay(5)``.
    """
    event: bytes = b""
    """The encoded request, if its input may contain an object such as a Pydantic model.

    A digest is then not enough to recognize the same call. So the node that executes the run compares a new request
    with this one (`raftoral.owner.repeated_calls`).
    """


def _decode(data: bytes | None) -> EarlierChild | None:
    return None if data is None or data == _NEVER_STARTED else EarlierChild(*unpack_record(data))


def requested_again(
    events: Sequence[Event],
    cut: truncation.Cut,
    run_id: str,
    generation: int,
    *,
    marks_refusals: bool,
) -> Iterator[ChildRequested]:
    """Yield the requests for children that the run will make again after a retry.

    ``cut`` has the positions of the ``events`` that the retry keeps, and of those that it drops. A request is repeated
    if it is dropped, or if it is kept and its end is not.

    ``generation`` is the one in the ids of the run's own children. A *fork* starts with a copy of another run's
    events, so it can have requests for that run's children. Those are left out.

    With ``marks_refusals``, the group has stored `_NEVER_STARTED` for each refused start. Runs of old releases have no
    such marks, so there a child whose error looks like a refused start is left out.
    """
    ends = {each.path: each for each in events if isinstance(each, ChildEnded)}
    reopened = truncation.open_steps(events[at] for at in cut.kept).values()
    for event in (*reopened, *(events[at] for at in cut.dropped)):
        if isinstance(event, ChildRequested) and child_ids.is_own(event, run_id, generation):
            match ends.get(event.path):
                case ChildEnded(ok=False, value=[error_name, *_]):
                    looks_refused = error_name in START_ERRORS
                case _:
                    looks_refused = False
            if marks_refusals or not looks_refused:
                yield event


def _repeated(
    reader: Reader, run: Run, events: Sequence[Event], cut: truncation.Cut
) -> list[tuple[ChildRequested, bool]]:
    """Return the requests that a retry repeats, each with whether it continues an earlier child."""
    # A run keeps the behaviour (the *rules*) of the release that started it. Refused starts are marked from release 0.5
    # on. The rule `retries_undo_end` came with that release too, so it serves here only to tell the run's age.
    marks_refusals = runs.rules_of(reader, run).retries_undo_end
    requests = requested_again(
        events, cut, run.id, run.key_generation, marks_refusals=marks_refusals
    )
    return [
        (
            event,
            # A step in `cleanup`, such as the release of a lock after the failure, must be done again, so its child
            # starts anew. A child whose start was refused has nothing to continue.
            event.path not in cut.cleanup
            and reader.get(keyspace.earlier_child_key(run.id, event.path)) != _NEVER_STARTED,
        )
        for event in requests
    ]


def store(context: CommandContext, run: Run, events: Sequence[Event], cut: truncation.Cut) -> None:
    """Record the children that the retry of ``run``, whose history is ``events``, may request again."""
    for event, continues in _repeated(context.txn, run, events, cut):
        key = keyspace.earlier_child_key(run.id, event.path)
        request = outcomes.request_digest(event)
        record = stored = _decode(context.txn.get(key))
        if not continues:
            context.txn.delete(key)
            continue
        # Write a new record if the step has none, or if its call has changed. Otherwise keep ``since`` from the earlier
        # retry.
        if record is None or record.request != request:
            # Older releases lack the fields `has_changed` and `event`, and all replicas must store the same bytes. So
            # both keep their defaults, which are not stored, until every node supports the feature `inputs_as_sent`.
            has_changed = record is not None and context.supports("inputs_as_sent")
            record = EarlierChild(request, context.index, has_changed)
        if context.supports("inputs_as_sent"):
            data = encode(event, floats=True)
            # Keep the whole request only if it may contain an object. An object is encoded with a tag that names its
            # type, but encryption hides the tags.
            record = record._replace(event=data if run.encrypted or is_tagged(data) else b"")
        if record != stored:
            context.txn.put(key, pack_record(trim_defaults(record)))


def never_started(reader: Reader, run: Run) -> list[str]:
    """Return the steps whose children were refused at their start. A retry that repeats a step removes its mark."""
    prefix = keyspace.earlier_child_key(run.id, "")
    return [
        key[len(prefix) :].decode() for key, data in reader.scan(prefix) if data == _NEVER_STARTED
    ]


def did_nothing(reader: Reader, run: Run, request: ChildRequested, *, is_retried: bool) -> bool:
    """Return whether a request has started no child. ``is_retried`` means that a retry has already dropped it."""
    data = reader.get(keyspace.earlier_child_key(run.id, request.path))
    # Before a retry, a refused start has the mark. A retry removes the marks, and records the children that did start,
    # so afterwards it is the lack of a record that shows a refusal. That holds only for the run's own children, since
    # those that a fork has copied get no record. And it holds only from release 0.5 on (`retries_undo_end`), since
    # refusals were only guessed from their errors before.
    if data is None and is_retried:
        is_own = child_ids.is_own(request, run.id, run.key_generation)
        return is_own and runs.rules_of(reader, run).retries_undo_end
    return data == _NEVER_STARTED


def request_of(reader: Reader, run: Run, path: str) -> bytes:
    """Return the `EarlierChild.event` of a step; empty if it has no record."""
    record = _decode(reader.get(keyspace.earlier_child_key(run.id, path)))
    return b"" if record is None else record.event


def events_of(reader: Reader, run: Run) -> list[bytes]:
    """Return all events that `request_of` can return."""
    stored = reader.scan(keyspace.earlier_child_key(run.id, "")) if run.retried else ()
    return [record.event for _, data in stored if (record := _decode(data)) and record.event]


def requests_of(reader: Reader, run: Run) -> list[bytes]:
    """Return the `EarlierChild.request` of all records of a run."""
    stored = reader.scan(keyspace.earlier_child_key(run.id, ""))
    return [record.request for _, data in stored if (record := _decode(data))]


def needed(reader: Reader, run: Run, events: Sequence[Event], cut: truncation.Cut) -> list[str]:
    """Return the ids of the children that must still exist if the run is retried with this ``cut``.

    These are the awaited children that the retry continues. One whose recorded end is reused is not needed.
    """
    # Store the reused ends as the retry would, in a scratch copy that is never committed.
    scratch = Overlay(reader)
    # The retries of a run from an early release reuse no ends.
    if runs.rules_of(reader, run).retries_keep_outcomes:
        outcomes.record(scratch, run, events, runs.event_times(reader, run.id), cut)
    # The parent does not wait for a `detached` child.
    awaited = (
        event
        for event, continues in _repeated(reader, run, events, cut)
        if continues and not event.detached
    )
    return [
        event.id for event in awaited if not outcomes.find(scratch, run, event.path, outcomes.CHILD)
    ]


def on_refused(context: CommandContext, begin: Begin, parent: children.Parent) -> None:
    """Note that the start of a child was refused, so that a retry of its parent may start it."""
    run = runs.find(context.txn, RunId(parent.id))
    # There is no step to mark if the parent is gone, or has begun a new history whose children have other ids. And a
    # `REVIVE` never starts a child, so its refusal does not show that none has run.
    if run is None or run.key_generation != parent.generation or begin.policy == commands.REVIVE:
        return
    mark_never_started(context, run, parent.path, parent.asked)


def mark_never_started(context: CommandContext, run: Run, path: str, asked: Index) -> None:
    """Note that the child which a step requested at the index ``asked`` has never run."""
    key = keyspace.earlier_child_key(run.id, path)
    record = _decode(context.txn.get(key))
    if record is None:
        context.txn.put(key, _NEVER_STARTED)
    elif record.since > asked:
        # The parent was retried while this start was in flight, and recorded a child that has never existed.
        context.txn.delete(key)


def must_exist(reader: Reader, begin: Begin) -> bool:
    """Return whether ``begin`` repeats a request that has started a child before a retry."""
    # Only a retried parent sends these two policies, which continue an existing child.
    if begin.policy not in (commands.RESUME, commands.RESUME_ANEW):
        return False
    parent = children.parent_of(begin.parent)
    assert parent is not None, "only a parent resumes a run"
    record = _decode(reader.get(keyspace.earlier_child_key(RunId(parent.id), parent.path)))
    # `parent.asked` is the log index of this request. If it is from before the retry that stored the record, it may be
    # the child's very first start.
    if record is None or record.since > parent.asked:
        return False
    return record.request == outcomes.request_digest(_as_request(begin, parent.path))


def has_one_call(reader: Reader, begin: Begin) -> bool:
    """Return whether the retries of a parent have recorded exactly one call for the step of ``begin``."""
    parent = children.parent_of(begin.parent)
    assert parent is not None, "only a parent resumes a run"
    record = _decode(reader.get(keyspace.earlier_child_key(RunId(parent.id), parent.path)))
    # The child's group uses this to tell a repeated request from another call.
    return record is not None and not record.has_changed


def _as_request(begin: Begin, path: str) -> ChildRequested:
    """Return a request with the workflow and the input of ``begin``."""
    return ChildRequested(
        path, id="", name=begin.name, version=0, input=unpack(begin.input), close="", detached=False
    )


def is_changed(reader: Reader, run_id: RunId, request: ChildRequested) -> bool:
    """Return whether a retried run requests a child with another workflow or input than before."""
    record = _decode(reader.get(keyspace.earlier_child_key(run_id, request.path)))
    return record is not None and record.request != outcomes.request_digest(request)


def has_other_call(reader: Reader, begin: Begin) -> bool:
    """Return whether ``begin`` replaces an earlier child, because a retry has changed its workflow or input."""
    parent = children.parent_of(begin.parent)
    if parent is None or begin.policy not in (commands.RESUME, commands.RESUME_ANEW):
        return False
    return is_changed(reader, RunId(parent.id), _as_request(begin, parent.path))


def first_generation(reader: Reader, begin: Begin) -> int:
    """Return the generation at which a child starts if it replaces an earlier one; 0 for any other start.

    The earlier child may have expired, so the child's group cannot count on from that one's generation.
    """
    # `RESTART` asks for a child that starts from the beginning, even if the call is the same.
    if begin.policy not in (commands.RESUME, commands.RESUME_ANEW, commands.RESTART):
        return 0
    parent = children.parent_of(begin.parent)
    assert parent is not None, "only a parent resumes or restarts a run"
    run = runs.find(reader, RunId(parent.id))
    if run is None or not (begin.policy == commands.RESTART or has_other_call(reader, begin)):
        return 0
    # `parent.generation` is the parent's `key_generation`, which no retry raises. So the difference counts the parent's
    # retries. After the second one, for example, the new child starts at generation 2,000,000.
    return (run.generation - parent.generation) * GENERATIONS_PER_RETRY


def retry_time(reader: Reader, begin: Begin) -> Millis:
    """Return when the parent that sends this start was retried; 0 unless the start may retry a child.

    A user may have stopped the child. Its group needs this time to tell whether that was before or after the retry
    (`raftoral.machines.retry.deferred`).
    """
    if begin.policy not in (commands.RESUME, commands.RESUME_ANEW, commands.REVIVE):
        return Millis(0)
    parent = children.parent_of(begin.parent)
    assert parent is not None, "only a parent resumes or revives a run"
    return deferred.retry_time(reader, RunId(parent.id))


def first_starts(reader: Reader) -> dict[str, int]:
    """Return, by run id, the number of the oldest `Begin` that is still in this group's queue of outgoing messages.

    Such a child may be missing because it has yet to start, and not because it has expired.
    """
    numbers: dict[str, int] = {}
    for number, message in send_queue.messages(reader):
        if isinstance(message, Begin):
            numbers.setdefault(message.run_id, number)
    return numbers


def expired_message(child: str) -> str:
    """Return the message of the failure of a step whose child is gone."""
    return (
        f"child {child} has expired since its parent first called it; it is not started again, "
        "because that would repeat its completed steps"
    )
