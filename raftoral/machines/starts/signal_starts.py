"""Signal with start: delivers a signal to a run, and starts the run first if it is absent or has completed.

A shop has one run for each customer's cart, which reads `add_item` signals and completes when it is idle. A sender
cannot know whether the cart is live, so each signal carries a start. The hard case is a signal that arrives at the last
moment:

    entry 41    the signal enters the mailbox, and its sender gets an acknowledgement
    entry 42    the run's *owner*, the node that executes it, has not seen it, and records that the run has completed

The item would be lost. So entry 42 also *restarts* the run, with the start that the latest signal carried. The run gets
a new history (its next *generation*), and keeps its mailboxes and the message ids that it has seen. No state is ever
visible in which the run has completed and that signal is lost.

Code that completes without reading its mailbox would then restart forever. So a run is restarted only if it has made
*progress* since it last started: it has received a message, or one with start has arrived.

An *update* is a message whose sender waits for a response. With start, it follows the same rules.

Two built-in kinds of run are restarted however they have ended:

- A *hub* keeps the events and the subscribers for one key of a topic, and gets both as messages with start. It is also
  restarted whenever it completes while it still has an event or a subscriber.
- An *alert's* run notifies operators, and its id stands for the alert's cause. If one failure of that run were final,
  nobody would hear of that cause again.

``context.supports(feature)`` is false for a log entry from before the cluster had that feature. Such an entry must have
the effect that it had then, or replicas would differ.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

from raftoral.codec import pack_record, unpack_record
from raftoral.errors import UsageError
from raftoral.ids import Index
from raftoral.machines import commands, keyspace, results, send_queue, topic_delivery
from raftoral.machines.base import ok_result
from raftoral.machines.children import lineage
from raftoral.machines.context import (
    Refused,
    check_sealed,
    check_slot,
    get_run,
    unpack_canonical,
    unpack_value,
)
from raftoral.machines.events import Parked
from raftoral.machines.queues import queued_runs
from raftoral.machines.records import runs, search
from raftoral.machines.runs import lifecycle, mail, open_updates, owners, signal_mail, update_mail
from raftoral.machines.schedules import scheduled_runs
from raftoral.machines.starts import generations, starting, transitions
from raftoral.machines.starts.transitions import Transition
from raftoral.machines.topics import hubs
from raftoral.replay import history, topic_ids
from raftoral.replay.effects.definitions import ALERTS_PREFIX

if TYPE_CHECKING:
    from raftoral.ids import RunId
    from raftoral.kv import Reader, Transaction
    from raftoral.machines.base import Result
    from raftoral.machines.context import CommandContext
    from raftoral.machines.records.runs import Run

_Message: TypeAlias = commands.SignalWithStart | commands.UpdateWithStart | commands.AddSubscriber


class _NextStart(NamedTuple):
    """How to restart a run, from its latest message with start.

    ``start`` is the encoded `StartRun`. If it is ``pinned``, its sender has chosen the version, which a restart then
    keeps. ``marked_at`` is the log index at which an existing run got its first message with start, and so became
    `Run.restartable`. It is 0 if such a message has started the run.
    """

    start: bytes
    pinned: bool
    marked_at: Index


def send(context: CommandContext, command: _Message) -> Result:
    """Deliver a message with start. The result is a `results.SentWithStart`.

    This has three phases: get a live run, store the start for its next restart, and deliver the message.
    """
    start, txn = _decode_start(command), context.txn
    # Refuse the message if the id belongs to another Raft group.
    check_slot(txn, command.run_id)
    is_hub = topic_ids.is_hub(start.run_id, start.name) and context.supports("topics")
    run = runs.find(txn, command.run_id)
    # An `unstarted` record only notes a start that was refused, so it counts as absent. With `reuses_id`, the id may be
    # that of a run which has been purged.
    if run is None or run.unstarted:
        starting.start(context, start, reuses_id=True)
        outcome, marked_at, run = "started", Index(0), get_run(context, command.run_id)
    else:
        if run.name != start.name:
            raise Refused(
                "run_conflict",
                f"run {run.id} belongs to workflow {run.name}, not {start.name}; use another id",
            )
        stored = _next_start(txn, run.id)
        command = _match_earlier_copy(context, command, is_hub=is_hub)
        if _is_duplicate(context, run, command):
            return ok_result(
                *results.SentWithStart("seen", 0 if stored is None else stored.marked_at)
            )
        marked_at = context.index if stored is None else stored.marked_at
        # `start.restored` says that the cluster was restored from a backup, so this message may be a repetition, and
        # the run is marked for that. The feature has no name of its own: it came with the command `AskRun`.
        if start.restored and not run.restored and context.supports(commands.AskRun.tag):
            run = _mark_restored(context, run)
        if run.live:
            outcome = "delivered"
            note_progress(txn, run)
        else:
            outcome, run = "restarted", _restart_ended(context, run, start, command, is_hub=is_hub)
    run = _store_next_start(context, run, start, command, marked_at, is_hub=is_hub)
    # With `bounded`, a full mailbox refuses the message. Only a live run can empty its mailbox, so the message that has
    # just started or restarted the run is exempt.
    bounded = outcome == "delivered"
    if is_hub:
        topic_delivery.receive(context, run, command, is_repeated=start.restored)
    elif isinstance(command, commands.AddSubscriber):
        raise UsageError(f"run {run.id} belongs to no topic")
    elif isinstance(command, commands.SignalWithStart):
        signal_mail.deliver_with_start(context, run, command, bounded=bounded)
    else:
        update_mail.deliver_update_with_start(context, run, command, bounded=bounded)
    return ok_result(*results.SentWithStart(outcome, marked_at))


def _store_next_start(
    context: CommandContext,
    run: Run,
    start: commands.StartRun,
    command: _Message,
    marked_at: Index,
    *,
    is_hub: bool,
) -> Run:
    """Store the message's start for the run's next restart, and return the run, which is then ``restartable``."""
    txn = context.txn
    run_input = unpack_value(start.input)
    # The stored start is the input of the run's next generation, so it must be encrypted (*sealed*) exactly if the run
    # is. But suppose that a run began unencrypted, and its senders have since begun to encrypt. If it is a hub, it
    # accepts their events, and keeps the unencrypted start that it has.
    keeps_start = is_hub and not run.encrypted and history.sealed_in(run_input) is not None
    # Any other such run stores the encrypted start, and so becomes encrypted at its next restart.
    may_become_encrypted = not run.encrypted and context.supports("whole_encryption")
    if not (keeps_start or may_become_encrypted):
        check_sealed(run, run_input)
    # This flag makes the run's completion check for unread messages with start.
    if not run.restartable:
        runs.put(txn, run._replace(restartable=True), run)
        run = get_run(context, run.id)
    # The sender has chosen the version. A subscription has no way to do so.
    is_pinned = not isinstance(command, commands.AddSubscriber) and command.pinned
    if not keeps_start:
        next_start = _NextStart(command.start, is_pinned, marked_at)
        txn.put(keyspace.next_start_key(run.id), pack_record(next_start))
    return run


def _match_earlier_copy(context: CommandContext, command: _Message, *, is_hub: bool) -> _Message:
    """Return the command, adjusted for a copy of the same message that has arrived by another way.

    An application may send one signal both directly and through a table in its database, under two forms of its id. So
    a signal gets the id under which its run already knows it. A hub may instead have a copy that lacks the time of the
    event's first publication, which this command then supplies.
    """
    if not isinstance(command, commands.SignalWithStart):
        return command
    if is_hub:
        hubs.date_event(context, command)
        return command
    return replace(
        command, signal_id=signal_mail.known_id(context, command.run_id, command.signal_id)
    )


def _mark_restored(context: CommandContext, run: Run) -> Run:
    """Mark a run as one that may have done more than its history shows, and so must not simply repeat steps.

    The cluster was restored from a backup, and this message may be a repetition. The run may have handled it already in
    the original cluster.
    """
    marked = run._replace(restored=True)
    runs.put(context.txn, marked, run)
    if run.live:
        # Despite its name, `Parked` here only tells the node that the run's record has changed.
        context.events.append(Parked(marked))
    return marked


def _is_duplicate(context: CommandContext, run: Run, command: _Message) -> bool:
    # A subscription is deduplicated before it gets here, by the number of its message.
    if isinstance(command, commands.AddSubscriber):
        return False
    if isinstance(command, commands.SignalWithStart):
        return signal_mail.is_duplicate_with_start(context.txn, run, command)
    return update_mail.is_duplicate_update_with_start(context, run, command)


def _decode_start(command: _Message) -> commands.StartRun:
    """Return the start that a signal carries. It is checked in full now, as it may be applied much later."""
    start = commands.decode(command.start)
    if not isinstance(start, commands.StartRun) or start.run_id != command.run_id or start.parent:
        raise UsageError("a signal can start only its own run, and no child")
    runs.check_run_id(start.run_id)
    search.check_names(start.search)
    starting.check_rules(start.rules)
    unpack_canonical(start.input, "the input of a run")
    if start.queue:
        starting.check_place(start.queue, start.priority)
    return start


def _next_start(reader: Reader, run_id: RunId) -> _NextStart | None:
    data = reader.get(keyspace.next_start_key(run_id))
    return None if data is None else _NextStart(*unpack_record(data))


def note_progress(txn: Transaction, run: Run) -> None:
    """Record that a run has received a message, or that one with start has arrived while it was live."""
    txn.put(keyspace.progress_key(run.id), b"")


def note_update_progress(context: CommandContext, run: Run) -> None:
    """Record that a run has received an update. In log entries from before updates with start, that is no progress."""
    if context.supports(commands.UpdateWithStart.tag):
        note_progress(context.txn, run)


def _must_restart(reader: Reader, run: Run) -> bool:
    """Return whether a run that has just completed has work left, and has made progress since it last started."""
    # A hub that still has an event or a subscriber needs no progress.
    if topic_ids.is_hub_id(run.id) and hubs.find(reader, run.id).is_used:
        return True
    if reader.get(keyspace.progress_key(run.id)) is None:
        return False
    return mail.has_signal_with_start(reader, run) or mail.has_update_with_start(reader, run)


def _restart_ended(
    context: CommandContext, run: Run, start: commands.StartRun, command: _Message, *, is_hub: bool
) -> Run:
    """Restart a run that has ended in an earlier entry, so that callers may have seen its end."""
    is_alert = run.name.startswith(ALERTS_PREFIX) and context.supports("alerts")
    if run.status != runs.COMPLETED and not (is_hub or is_alert):
        is_signal = isinstance(command, commands.SignalWithStart)
        article, noun = ("a", "signal") if is_signal else ("an", "update")
        raise Refused(
            "run_ended",
            f"run {run.id} has ended: it is {run.status}, and {article} {noun} starts only a completed run again; "
            f"retry the run or delete it, then send the {noun} again",
        )
    starting.check_capacity(context.txn)
    # Some unread updates and signals came too late for the old generation, and their senders were told that the run had
    # ended. The next generation must not receive those.
    update_mail.refuse_updates(context.txn, run.id, of_any_format=True)
    signal_mail.refuse_late_signals(context, run)
    # ``wants_newest`` would have the owner look up the version for new runs. This start is fresh, so its version holds.
    fields: dict[str, Any] = {"wants_newest": False, "restarted_at": _restart_stamp(context, start)}
    is_encrypted = history.sealed_in(unpack_value(start.input)) is not None
    fields |= transitions.encryption_fields(context, run, encrypts=is_encrypted)
    # `encryption_fields` encrypts an unencrypted run only if the cluster supports leftover unencrypted messages in such
    # a run. Without unread messages, that support is not needed.
    if is_encrypted and not mail.describe_unread(context.txn, run, limit=1):
        fields["encrypted"] = True
    return _restart(context, run, start, **fields)


def _restart_stamp(context: CommandContext, start: commands.StartRun) -> int:
    """Return `Run.restarted_at`, which is part of the keys of the rows that steps leave in the application's database.

    It is normally the time of the log entry. But suppose that a step of another run has sent the message, and that a
    cluster which was restored from a backup repeats that step an hour later. The restarted run must find the same rows.
    So for such a sender, a digest of the message's id stands in for the time.
    """
    digest = lineage.of_restart_by_ask(start) if context.supports(commands.AskRun.tag) else 0
    return digest or context.log_time


def restart_if_signalled(
    context: CommandContext, run: Run, pause: str | None, *, encrypts: bool = False
) -> Run:
    """Restart a run that this entry has completed, if it has an unread message with start and has made progress.

    Messages and a user's ``pause`` carry over, as if the run had continued as new.
    """
    txn = context.txn
    if not _must_restart(txn, run):
        return run
    stored = _next_start(txn, run.id)
    assert stored is not None, "a signal with start is stored with its start"
    start = commands.decode(stored.start)
    assert isinstance(start, commands.StartRun), "checked when it was stored"
    encrypts = encrypts or history.sealed_in(unpack_value(start.input)) is not None
    encryption = transitions.encryption_fields(context, run, encrypts=encrypts)
    # The signal may be old, so the owner looks up the version for new runs again.
    restarted = _restart(
        context, run, replace(start, owner=run.owner), wants_newest=not stored.pinned, **encryption
    )
    # `start.defaults` names the parameters that the sender has left out. The input has their defaults from the version
    # of that time, and the owner may choose another version. So store the names for `provisional_defaults`.
    if start.defaults:
        txn.put(
            keyspace.restart_defaults_key(run.id),
            pack_record([restarted.key_generation, start.defaults]),
        )
    if pause is not None:
        lifecycle.pause(context, commands.Pause(run.id, pause, separate=True))
    return get_run(context, run.id)


def provisional_defaults(reader: Reader, run: Run) -> list[str]:
    """Return the parameters that the sender of a restart did not pass, while the run's version is yet to be chosen.

    Their values in the input are the defaults of an earlier version, which the owner replaces once it has chosen.
    """
    data = reader.get(keyspace.restart_defaults_key(run.id)) if run.wants_newest else None
    if data is None:
        return []
    # The record is from the restart with this `Run.key_generation`. If the run has continued as new since, it has
    # another number, and an input of its own.
    key_generation, names = unpack_record(data)
    return [*names] if key_generation == run.key_generation else []


def _restart(context: CommandContext, old: Run, start: commands.StartRun, **fields: Any) -> Run:
    """Store the next generation of a completed run, with the settings of ``start`` and the given ``fields``."""
    # The new generation has no subscriptions to topics, so it must not receive the unread events of the old ones. They
    # leave the mailboxes, and are only kept for display.
    if old.subscribes:
        signal_mail.set_aside_events(context, old, forgets_read=False)
    transitions.clear_keys(context, Transition.RESTART, old)
    # An update that the old history had accepted may be back in its mailbox. It awaits its response again.
    open_updates.reopen(context.txn, old.id, kept=())
    # The report of the old end may still be on its way to the run's schedule.
    send_queue.drop(context.txn, old.end_message)
    run = transitions.next_record(
        Transition.RESTART,
        old,
        clock_offset=context.offset,
        **owners.owner_fields(context, owners.choose_owner(context.txn, start)),
        **generations.code_fields(context, old, start),
        **fields,
    )
    # If a schedule has started the run, tell it that the run is live again.
    scheduled_runs.notify_live(context, run)
    events: list[history.Event] = [
        starting.first_event(context, run, unpack_value(start.input), start.rules)
    ]
    if start.queue:
        # The run must wait for its turn in the queue, so its history begins with a pause.
        run = starting.enqueue(context, run, start.queue, start.key, start.priority)
        events.append(history.Paused(queued_runs.reason_of(run)))
    return generations.store_history(context, old, run, events, [context.now] * len(events))
