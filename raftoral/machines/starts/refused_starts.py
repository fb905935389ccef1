"""Records a start that was refused while no caller was waiting: that of a detached child, or of a schedule.

An order starts the child `send_receipt` *detached*, that is without awaiting it, and completes. The child's start is
then refused for good. No code is left to get the error, so the receipt would be lost without a trace. Instead the
refusal is stored as a run that has failed with `START_REFUSED`, and is shown, listed, counted and purged like any
other.

That record has no code, no node executes it, and it does not reserve its id: the next start with that id replaces it.
If a child was refused because its id names another run, the record has that id with a suffix.

A start reaches the child's Raft group as a message, a `Begin`. Any other command between groups is a `Say`. If one of
those is refused, it gets such a record too, with `MESSAGE_REFUSED` and an id of its own.

`command_for` and `command_for_message` build the command `RefuseStart`, and `record` applies it.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final

from raftoral.codec import pack
from raftoral.errors import RunConflict
from raftoral.ids import NO_NODE, Epoch, Index, Millis, Position, RunId, Version
from raftoral.machines import commands, send_queue
from raftoral.machines.base import ok_result
from raftoral.machines.children import children
from raftoral.machines.context import check_slot, unpack_value
from raftoral.machines.events import Settled
from raftoral.machines.records import purged_runs, runs
from raftoral.machines.retry.refused_children import START_REFUSED
from raftoral.machines.runs import retention
from raftoral.machines.starts import starting
from raftoral.replay import child_ids, history
from raftoral.replay.errors.failures import failure_of
from raftoral.replay.rules import RELEASE_0_5

if TYPE_CHECKING:
    from raftoral.errors import RaftoralError
    from raftoral.kv import Reader
    from raftoral.machines.base import Result
    from raftoral.machines.context import CommandContext
    from raftoral.machines.send_queue import Begin

MESSAGE_REFUSED: Final = "MessageRefused"
UNDELIVERED: Final = "undelivered"
"""The workflow name in the record of a refused message, and the start of its id."""

TEXT_LENGTH_MAX: Final = 200
"""The most characters of a workflow's name that a record keeps."""
MESSAGE_LENGTH_MAX: Final = 2_000
"""The same for the error's text. The record of a refused message, which also names its receiver, keeps twice that."""


def command_for(
    reader: Reader, begin: Begin, error: RaftoralError, keep: Millis
) -> commands.RefuseStart | None:
    """Return the `RefuseStart` for the message ``begin``, which was refused with ``error``.

    ``keep`` is the retention of the record. Return None if a parent awaits the run and so receives the error, or if
    the message only revives an existing child.
    """
    parent = children.parent_of(begin.parent)
    assert parent is not None, "only a run or a schedule posts a start"
    # A parent with a `path` is the step of a run. One without is a schedule, which has no code to receive an error.
    # Nor can a run receive it once it has stopped waiting for this child (`_is_open`).
    is_awaited = parent.path and parent.awaited and _is_open(reader, parent)
    # `REVIVE` only retries a child that exists, so no start is lost if it is refused.
    if is_awaited or begin.policy == commands.REVIVE:
        return None
    # Another run has the child's id, so the record needs a different one. A child's id is derived from the path of its
    # step, so extend that path. `asked`, the log index of the request, makes it unique.
    if parent.path and isinstance(error, RunConflict):
        parent = replace(parent, path=f"{parent.path}~refused-{parent.asked}", awaited=False)
        # `Parent.child` builds the id, ``parent/generation/path``, where a generation numbers the histories of the
        # parent. An id that is too long is dealt with below.
        begin = replace(begin, run_id=parent.child(shortens=False), parent=parent.encode())
    # `failure_of` returns the error's name, message and details.
    cause, message, _ = failure_of(error)
    if len(begin.run_id) > child_ids.LENGTH_MAX:
        # A deep child's id, `order-1/0/ship/0/...`, is too long to be stored. Use its short form, `order-1/0/~DIGEST`.
        # A replica checks that a child's id is `parent/generation/step`, and one of release 0.5 knows no short forms.
        # So the record names `order-1` as its parent and `~DIGEST` as its step. Only its message names the real ones.
        top_level, generation, path = parent.child().split("/")
        link = children.Parent(top_level, int(generation), path, awaited=False, asked=parent.asked)
        begin = replace(begin, run_id=link.child(), parent=link.encode())
        message = f"{message!s}. It is step `{parent.path:.200}` of run {parent.id}"
    # By now, `begin` has the id and the parent under which the record is stored.
    return commands.RefuseStart(
        begin.run_id,
        begin.name[:TEXT_LENGTH_MAX],
        Version(begin.version),
        begin.input,
        begin.parent,
        str(cause),
        str(message)[:MESSAGE_LENGTH_MAX],
        keep,
        labels=begin.labels,
    )


def command_for_message(
    name: str, message: send_queue.Message, error: RaftoralError, keep: Millis
) -> commands.RefuseStart:
    """Return the command that records any refused message. ``name`` makes the record's id unique.

    ``keep`` is the retention of the record.
    """
    what = "start"
    if isinstance(message, send_queue.Say):
        command = commands.decode(message.command)
        # The message is addressed ``to`` a run, a queue or a schedule, and may be about another run.
        about = message.about or getattr(command, "run_id", message.to)
        what = f"message `{command.tag}`"
        if about != message.to:
            what += f" about run {about}"
    cause, why, _ = failure_of(error)
    text = f"the {what} for {send_queue.receiver_of(message):.1000} was refused: {why!s}"
    return commands.RefuseStart(
        RunId(f"{UNDELIVERED}-{name}"),
        name=UNDELIVERED,
        version=Version(0),
        input=pack({}),
        parent=b"",
        cause=str(cause),
        message=text[: 2 * MESSAGE_LENGTH_MAX],
        retention=keep,
        error=MESSAGE_REFUSED,
    )


def _is_open(reader: Reader, parent: children.Parent) -> bool:
    """Return whether the parent still has its record of this child, and so can receive the error."""
    return children.find(reader, RunId(parent.id), parent.path) is not None


def record(context: CommandContext, command: commands.RefuseStart) -> Result:
    """Store a refused start as a failed run, unless its id is in use."""
    parent = children.parent_of(command.parent)
    # Check that the id is valid, and that a child's matches its parent.
    starting.check_id(command.run_id, parent)
    # Refuse the command if the id belongs to another Raft group. `fenced` also refuses a new id in a range that this
    # group has passed on to a newer group.
    check_slot(context.txn, command.run_id, fenced=True)
    # The id is in use: by a run, or by one that was deleted and whose id is still reserved.
    if runs.find(context.txn, command.run_id) or purged_runs.find(context.txn, command.run_id):
        return ok_result("known")
    # Refuse it for now if the keys of an earlier run with this id are still being deleted.
    retention.check_cleared(context.txn, command.run_id)
    name, given = command.name[:TEXT_LENGTH_MAX], unpack_value(command.input)
    # The record gets a history of two events: its start, and its failure.
    started = history.RunStarted(
        name,
        command.version,
        meaning_hash="",
        input=given,
        at=context.now,
        parent=parent.id if parent else "",
        generation=0,
        # `rules` normally identifies the replay behaviour of the release that starts a run. Here it is a constant,
        # because every replica applies this command and must store the same bytes, whatever its release.
        rules=RELEASE_0_5.number,
    )
    failure: history.Failure = [
        command.error or START_REFUSED,
        command.message,
        {"cause": command.cause},
    ]
    events = [
        history.encode(started, floats=True),
        history.encode(history.RunEnded(runs.FAILED, failure)),
    ]
    # The fields about code and owner are empty, and `append` sets ``length`` and ``size``. ``unstarted`` marks the
    # record as one that only holds a refusal. Its retention is counted from ``ended_age``, the group's uptime so far.
    run = runs.Run(
        command.run_id,
        name,
        command.version,
        meaning_hash="",
        input_hash=b"",
        catalog_index=Index(0),
        status=runs.FAILED,
        owner=NO_NODE,
        epoch=Epoch(0),
        length=Position(0),
        size=0,
        started_at=context.now,
        ended_at=context.now,
        parent=command.parent,
        retention=command.retention,
        id_retention=command.retention,
        ended_age=retention.age(context),
        encrypted=bool(history.sealed_in(given)),
        unstarted=True,
        labels=command.labels,
        clock_offset=context.offset,
    )
    run = runs.append(context.txn, run, events, context.now)
    runs.put(context.txn, run, old=None)
    # Tell the node that events were appended, so that callers who wait for this id get the failure.
    context.events.append(Settled(run, Position(0), events))
    return ok_result("recorded")
