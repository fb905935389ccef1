"""Lets a release correct a call that nothing has executed: a child that cannot start, or a message that was refused.

A run calls the child `invoce`, a misspelt name. No workflow accepts that, so the child is a *parked start*: a run
without code, which waits for a deploy that accepts it (`raftoral.machines.starts.parked_starts`). The next release
calls `invoice`. That code does not replay the recorded request, so the parent would be stuck too. As the old call has
had no effect, `correct` replaces its event in the parent's history, and gives the parked start the new call.

Meanwhile a deploy may make the old call acceptable. The child must not start with it while its parent records the new
one, and the two may be in different Raft groups. So the parent's group decides, by a *note* for each such child:

    refused      the child is parked, so its call may be corrected
    corrected    the parent has sent a new call, and a report about the old one gets `SUPERSEDED`
    starts       the child is about to start with its call, which is then final

The child starts only after `note_start` has stored the state ``starts``. A signal or an update to another run (an
*ask*, with the event `RunAsked`) can be refused and corrected too. It needs no note, since its refusal is stored with
the sender, and only the sender can send it again.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final

from raftoral.codec import pack, pack_record, unpack_record
from raftoral.errors import CorruptionError, UsageError
from raftoral.ids import Epoch, RunId
from raftoral.machines import commands, keyspace, send_queue
from raftoral.machines.asks import asks
from raftoral.machines.base import ok_result, refused_result
from raftoral.machines.children import children
from raftoral.machines.events import Regenerated
from raftoral.machines.records import runs
from raftoral.machines.runs import owners
from raftoral.machines.runs.lifecycle import without_fault
from raftoral.replay import history
from raftoral.replay.history import ChildRequested, RunAsked

if TYPE_CHECKING:
    from raftoral.kv import Reader
    from raftoral.machines.base import Result
    from raftoral.machines.context import CommandContext
    from raftoral.machines.records.runs import Run

_REFUSED, _CORRECTED, _STARTS = "refused", "corrected", "starts"
"""The states of a note, which is ``[state, log index of the newest request, whether the parent awaits the child]``."""

SUPERSEDED: Final = "superseded"
"""The response to a note about a request that its parent has corrected since."""


def paths(reader: Reader, run: Run) -> list[str]:
    """Return the steps of a live run whose calls were refused, and still wait."""
    prefix = keyspace.refused_child_key(run.id, "")
    notes = {key[len(prefix) :].decode(): unpack_record(data) for key, data in reader.scan(prefix)}
    # A note can outlive the wait: if the parent awaited the child and no longer has a record of it, the child has ended
    # or was given up. A child that was never awaited needs no record.
    of_children = [
        path
        for path, (state, _, is_awaited) in notes.items()
        if state == _REFUSED and not (is_awaited and children.find(reader, run.id, path) is None)
    ]
    open_asks = asks.open_asks(reader, run.id).items()
    return [
        *of_children,
        *(path for path, ask in open_asks if ask.refusal and not ask.is_withdrawn),
    ]


def note_start(context: CommandContext, command: commands.NoteChildStart) -> Result:
    """Record that a child is a parked start, or that it is about to start, which is final."""
    # `parent` identifies one request for the child: the parent's id, its step (`path`), and the log index (`asked`).
    parent = children.parent_of(command.parent)
    if parent is None or not parent.path:
        raise UsageError("a note is about the child of a step")
    run = runs.find(context.txn, RunId(parent.id))
    # Nothing can be corrected if the parent has ended, or has continued as new since its request. The latter changes
    # its ``key_generation``, of which the request has a copy.
    if run is None or not run.live or run.key_generation != parent.generation:
        return ok_result("dropped")
    key = keyspace.refused_child_key(run.id, parent.path)
    data = context.txn.get(key)
    state, asked, _ = ("", 0, False) if data is None else unpack_record(data)
    # The note has a later log index, so the parent has corrected the call that this report is about.
    if asked > parent.asked:
        return ok_result(SUPERSEDED)
    # A late report that the child is parked must not reopen a call that is final.
    is_final = state == _STARTS and asked == parent.asked
    if not is_final:
        state = _REFUSED if command.is_refused else _STARTS
        context.txn.put(key, pack_record([state, parent.asked, parent.awaited]))
    return ok_result("noted")


def correct(context: CommandContext, command: commands.CorrectCalls) -> Result:
    """Replace refused calls in the history of a run, and make them again.

    The run has no *owner*, no node that executes it, because the corrected code fails to replay the old calls.
    """
    run = runs.find(context.txn, command.run_id)
    # The corrections were computed for one history, whose hash is `chain`. They are stale if that has changed, or if a
    # node has started to execute the run since.
    if run is None or not run.live or run.owner or run.chain != command.chain:
        return refused_result("stale", "the run has gone on, or has an owner")
    events, refused = runs.history(context.txn, run.id), paths(context.txn, run)
    for data in command.events:
        call = _decoded_call(data)
        if call.path not in refused:
            return refused_result("stale", f"the call of step `{call.path}` is no longer refused")
        events[_position_of(events, call)] = data
    for call in map(_decoded_call, command.events):
        if isinstance(call, ChildRequested):
            _request_again(context, run, call)
    # The epoch is a fencing token, so a new one rejects what was proposed for the old history. The nodes that could not
    # replay that history (`refused_by`) may try again, and `without_fault` clears the error that blocked the run. The
    # times at which the run lost an owner are partly derived from the old epoch, so they are stored in full.
    new = without_fault(context, run)._replace(
        epoch=Epoch(context.index),
        refused_by=(),
        owner_losses=owners.owner_loss_times(context.txn, run),
    )
    new = runs.put_history(context.txn, new, events, runs.event_times(context.txn, run.id))
    runs.put(context.txn, new, run)
    # Send the corrected signals and updates, and have the node reload the run (`Regenerated`).
    asks.resend_refused(context, new)
    context.events.append(Regenerated(new))
    return ok_result()


def _decoded_call(data: bytes) -> ChildRequested | RunAsked:
    """Decode and validate the event of a call. Raises `UsageError` for any other bytes."""
    try:
        call = history.decode_untrusted(data)
    except CorruptionError as error:
        raise UsageError(str(error)) from None
    if not isinstance(call, ChildRequested | RunAsked):
        raise UsageError("only the request of a child, or a message, can be corrected")
    return call


def _position_of(events: list[bytes], call: ChildRequested | RunAsked) -> int:
    """Return the position of the newest event that ``call`` replaces."""
    for position in reversed(range(len(events))):
        if history.is_kind(events[position], type(call)):
            recorded = _decoded_call(events[position])
            if (recorded.path, recorded.id) == (call.path, call.id):
                return position
    raise UsageError(f"step `{call.path}` has made no such call")


def _request_again(context: CommandContext, run: Run, call: ChildRequested) -> None:
    """Send a parked start its corrected call. It has a new log index, so reports on the old call are ignored."""
    parent = children.Parent(
        run.id, run.key_generation, call.path, awaited=not call.detached, asked=context.index
    )
    note = pack_record([_CORRECTED, parent.asked, parent.awaited])
    context.txn.put(keyspace.refused_child_key(run.id, call.path), note)
    # The parent accepts a child's end only for the request with this log index, so update its record too.
    if (child := children.find(context.txn, run.id, call.path)) is not None:
        renewed = replace(child, asked=parent.asked)
        context.txn.put(keyspace.child_key(run.id, call.path), renewed.encode())
    given = pack(call.input, floats=True, bytes_max=history.EVENT_BYTES_MAX)
    command = commands.CorrectStart(RunId(call.id), parent.encode(), call.name, call.version, given)
    # `Say` is a message that carries a command to the child's group, and is resent until it is handled.
    send_queue.post(context, send_queue.Say(call.id, command.encode()))
