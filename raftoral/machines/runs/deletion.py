"""Deletes a *family* on request: a top-level run with all its histories and descendants.

A customer asks for their data to be erased. order-7 is in Raft group 1, and its child ``order-7/0/pay`` in group 2, so
no single log entry can delete both. If the child went first, the order could still be retried, and would pay again. If
the order went first and the deleting node crashed, the child would be left. So that node
(`raftoral.runtime.control.deletion`) takes these steps:

1. It *surveys* every group for ids with the family's prefix, which also finds the children of an expired parent. The
   family must have ended, and be *quiescent*: no message about it is in flight.
2. It locks the descendants against retries, and surveys again. Two equal surveys prove that no child was missed.
3. It proposes `Delete` to the group of the top-level run. That entry decides. It removes the run, and puts a
   `DeleteDescendants` for each group with descendants into the *send queue*, whose messages are resent until they are
   handled. So a crash cannot leave half a family.

A run gets a new history, its next *generation*, when it is retried, for example. A caller may name the generation that
it means to delete. A run that has expired may leave a *tombstone*, which keeps its id reserved for a while.

Invariants:

- A run that is live, or that was started or retried after the survey, is never deleted. A start and a retry both store
  their log index as the run's *epoch*, and each command names the index that was surveyed. So this holds even if a lock
  has expired.
- A run is not deleted while the message that started it may arrive again, since its record is what makes that duplicate
  harmless.
"""

from __future__ import annotations

from dataclasses import replace
from itertools import chain, repeat
from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.errors import InvalidInput, RunConflict, UnknownRun, UsageError
from raftoral.ids import Index, RunId
from raftoral.machines import commands, deduplication, keyspace, results, send_queue
from raftoral.machines.base import ok_result
from raftoral.machines.context import Refused, check_slot
from raftoral.machines.records import generation_counters, notes, purged_runs, runs
from raftoral.machines.runs import retention
from raftoral.machines.send_queue import Begin, Say
from raftoral.machines.topics import hubs

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from raftoral.kv import Reader
    from raftoral.machines.base import Result
    from raftoral.machines.context import CommandContext
    from raftoral.machines.records.runs import Run

KEYS_MAX: Final = 1_000
"""About how many keys one command deletes, so that it applies quickly."""

LOCK_MS: Final = 30_000
"""How long descendants stay locked if the proposer dies before it deletes or unlocks them."""

RECEIPT_MS: Final = 86_400_000
"""How long a deletion's *receipt*, its request id and result, is kept: longer if the run's id is still reserved."""

DONE, UNFINISHED = "done", "unfinished"


def top_level_id(run_id: str) -> RunId:
    """Return the id of the top-level run in a run's family."""
    return RunId(run_id.partition("/")[0])


def _descendants_prefix(run_id: str) -> bytes:
    """Return the prefix of the keys of all of a run's descendants.

    A run's keys start with ``r/ID/``, where each slash inside the id is stored as the byte 1. So the keys of
    ``order-7/0/pay`` start with ``r/order-7<1>0<1>pay/``, and the prefix for order-7 is ``r/order-7<1>``.
    """
    return keyspace.run_prefix(f"{run_id}/")[:-1]


def _descendants(reader: Reader, run_id: str, after: str = "") -> Iterator[Run]:
    """Yield a run's descendants in this group, in the order of their keys. The caller may write between items."""
    prefix = _descendants_prefix(run_id)
    last = after
    while True:
        # Skip all keys of the last run. They start with `r/ID/`, and "0" is the byte after "/", so start at `r/ID0`.
        start = keyspace.run_prefix(last)[:-1] + b"0" if last else b""
        if (pair := next(reader.scan(prefix, start), None)) is None:
            return
        key, _ = pair
        stored_id = key.split(b"/")[1]
        last = stored_id.decode().replace("\x01", "/")
        if (run := runs.find(reader, RunId(last))) is not None:
            yield run


# ------------------------------------------------------------------ surveying
class Survey(NamedTuple):
    """What one group has of a family, at log position ``applied`` or later.

    - ``runs``, ``epoch``: the number of the family's runs, its *members*, and their highest epoch. Any start or retry
      raises that epoch.
    - ``descendant``: the id of one descendant; empty if there is none.
    - ``live``, ``status``: the id and the status of one live member; empty if there is none.
    - ``is_quiescent``: whether no message about the members is in flight.
    - ``is_deleting``: whether a `DeleteDescendants` is in the send queue.
    - ``generation``: the number of the top-level run's history, if that run is here. ``has_tombstone``: it was here and
      is gone, but its id is still reserved.
    - ``receipt``: how many runs the request has deleted, if it has taken effect.
    """

    applied: int
    runs: int = 0
    epoch: int = 0
    descendant: str = ""
    live: str = ""
    status: str = ""
    is_quiescent: bool = True
    is_deleting: bool = False
    generation: int | None = None
    has_tombstone: bool = False
    receipt: int | None = None

    def with_member(self, run: Run) -> Survey:
        """Return the survey with one more member."""
        return self._replace(
            runs=self.runs + 1,
            epoch=max(self.epoch, run.epoch),
            descendant=run.id if "/" in run.id else self.descendant,
            live=run.id if run.live else self.live,
            status=run.status if run.live else self.status,
            # A run `is_referenced` while the message that started it, or the report of its end, is in flight.
            is_quiescent=self.is_quiescent and not run.is_referenced,
        )


def survey(
    reader: Reader, applied: int, run_id: RunId, request: str, *, members: bool = True
) -> Iterator[Survey]:
    """Survey a family in one group, yielding after each step so that the caller can pause. The last item counts.

    Without ``members``, only the send queue is read.
    """
    found = Survey(applied)
    if members:
        # If this request is a repetition, its first try has left a receipt. Receipts and locks are stored as *notes*:
        # small records that hold a number, outlive a deleted run, and then expire.
        receipt = notes.find(reader, notes.receipt(run_id, request))
        found = found._replace(receipt=None if receipt is None else receipt.number)
        if (run := runs.find(reader, run_id)) is not None:
            found = found.with_member(run)._replace(generation=run.generation)
        else:
            found = found._replace(has_tombstone=purged_runs.find(reader, run_id) is not None)
        for descendant in _descendants(reader, run_id):
            # One live member is enough to refuse the deletion.
            if found.live:
                break
            yield (found := found.with_member(descendant))
    for message in _pending_messages(reader):
        if _is_about(message, run_id):
            is_deleting = isinstance(message, Say) and isinstance(
                commands.decode(message.command), commands.DeleteDescendants
            )
            found = found._replace(is_quiescent=False, is_deleting=found.is_deleting or is_deleting)
        yield found
    yield found


def _pending_messages(reader: Reader) -> Iterator[send_queue.Message]:
    """Yield the messages in the group's send queue. An empty queue is not scanned."""
    if send_queue.count(reader):
        for _number, message in send_queue.messages(reader):
            yield message


def _is_about(message: send_queue.Message, run_id: RunId) -> bool:
    """Return whether a message starts a member of a family, is for a descendant, or reports a member's end."""
    # `Begin` starts a run. A `Say` carries any other command `to` a run, and is `about` a run whose end it reports.
    if isinstance(message, Begin):
        return top_level_id(message.run_id) == run_id
    return message.to.startswith(f"{run_id}/") or top_level_id(message.about) == run_id


def ancestors(reader: Reader, run_ids: Sequence[str]) -> Iterator[str]:
    """Yield those top-level ``run_ids`` that have a descendant in this group, or a pending message for one.

    For every other id and message it yields an empty string, so that the caller can pause during a long search.
    """
    for run_id in run_ids:
        prefix = _descendants_prefix(run_id)
        yield "" if next(reader.scan(prefix), None) is None else run_id
    wanted = {*run_ids}
    for message in _pending_messages(reader):
        receiver = message.run_id if isinstance(message, Begin) else message.to
        run_id, is_descendant, _ = receiver.partition("/")
        yield run_id if is_descendant and run_id in wanted else ""


def check_top_level(run_id: str) -> RunId:
    """Return ``run_id`` if it can name a top-level run; raise `InvalidInput` for a child."""
    if "/" in runs.check_known_id(run_id):
        # `quoting("")` marks an error as one whose message quotes no value of the application.
        raise InvalidInput(
            f"run {run_id} is a child, and its parent may need it for a retry; delete the top-level run "
            f"{top_level_id(run_id)}, which takes its descendants with it"
        ).quoting("")
    return RunId(run_id)


def check_deletable(run_id: RunId, surveys: Sequence[Survey], generation: int | None) -> None:
    """Raise `UnknownRun` or `RunConflict` unless a family can be deleted. ``generation`` is the expected one."""
    # No group has a member, the tombstone, or a message about the family.
    if not any(each.runs or each.has_tombstone or not each.is_quiescent for each in surveys):
        raise UnknownRun(f"run {run_id!r} not found, so there is nothing to delete").quoting("")
    # Look at the top-level run's group first, so that the error names that run if it can.
    for each in sorted(surveys, key=lambda each: each.generation is None):
        if each.live:
            who = f"run {run_id}" if each.live == run_id else f"its descendant {each.live}"
            problem = f"{who} is {each.status}. Wait until it has ended, or cancel or terminate it"
        elif None not in (generation, each.generation) and generation != each.generation:
            problem = f"it is at generation {each.generation}, not {generation}. Check its state"
        else:
            continue
        raise RunConflict(f"run {run_id} cannot be deleted: {problem}").quoting("")


def command_for(
    run_id: RunId, request: str, home: Survey, surveys: Sequence[Survey]
) -> commands.Delete:
    """Return the command that deletes a surveyed family. ``home`` is the survey of the top-level run's group."""
    with_descendants = [each for each in surveys if each.descendant]
    return commands.Delete(
        run_id,
        index=Index(home.applied),
        request=request,
        runs=sum(each.runs for each in surveys),
        descendants=[each.descendant for each in with_descendants],
        indexes=[each.applied for each in with_descendants],
    )


# ------------------------------------------------------------------ commands
def lock(context: CommandContext, command: commands.LockFamily) -> Result:
    """Lock or unlock the descendants of a run in this group."""
    name = notes.lock(runs.check_run_id(command.run_id))
    # A lock is a small record without a value, which expires by the group's `age`, its total uptime.
    if command.locked:
        notes.put(context.txn, name, 0, retention.age(context) + LOCK_MS)
    else:
        notes.drop(context.txn, name)
    return ok_result()


def check_unlocked(reader: Reader, run_id: RunId) -> None:
    """Raise a temporary refusal for the retry of a descendant whose family is about to be deleted."""
    if "/" in run_id and notes.find(reader, notes.lock(top_level_id(run_id))) is not None:
        raise Refused("unavailable", f"run {run_id} is being deleted with its family; try again")


def delete(context: CommandContext, command: commands.Delete) -> Result:
    """Delete a top-level run, and post the messages that delete its descendants."""
    txn, run_id = context.txn, runs.check_run_id(command.run_id)
    # Refuse the command if the id belongs to another group.
    check_slot(txn, run_id)
    if len(command.descendants) != len(command.indexes) or not all(
        runs.check_child_id(each).startswith(f"{run_id}/") for each in command.descendants
    ):
        raise UsageError(f"expected descendants of run {run_id}, each with an index")
    # The receipt lets a duplicate of the request get the same response, although the run is gone.
    receipt = notes.receipt(run_id, deduplication.check_request(command.request))
    # A long history takes several log entries to remove, and a group removes only one at a time. So first continue any
    # earlier removal. `budget` is how many keys this entry may still delete after that.
    budget = KEYS_MAX - retention.continue_deletion(txn, KEYS_MAX)
    if (earlier := notes.find(txn, receipt)) is None:
        run = runs.find(txn, run_id)
        if run is not None and not _is_as_surveyed(run, command.index):
            raise Refused("run_conflict", f"run {run_id} was retried or started again just now")
        # A topic keeps its published events in built-in runs, *hubs*. Refuse to delete one that still has subscribers.
        hubs.check_no_subscribers(txn, run_id)
        # The earlier removal has used up this entry. The proposer sends the command again.
        if budget <= 0:
            return ok_result(*results.Deleted(UNFINISHED, 0))
        _delete_family(context, run_id, run, command, budget, receipt)
    state = UNFINISHED if retention.is_being_removed(txn, run_id) else DONE
    return ok_result(*results.Deleted(state, command.runs if earlier is None else earlier.number))


def _delete_family(
    context: CommandContext,
    run_id: RunId,
    run: Run | None,
    command: commands.Delete,
    budget: int,
    receipt: bytes,
) -> None:
    """Carry out a `Delete` that has passed its checks. ``run`` is None if the top-level run is gone already."""
    keep_receipt_until = retention.age(context) + RECEIPT_MS
    if run is not None:
        retention.delete_now(context, run, budget)
        id_reserved_until = run.ended_age + run.id_retention
        keep_receipt_until = max(keep_receipt_until, id_reserved_until)
    # A child's id has its parent's generation, the 0 in "order-7/0/pay". So an expired order-7 may leave a counter,
    # from which a later order-7 numbers its generations. With the descendants deleted, no ids can collide.
    generation_counters.drop(context.txn, run_id)
    notes.put(context.txn, receipt, command.runs, keep_receipt_until)
    _post_descendant_deletions(context, run_id, command)


def _post_descendant_deletions(
    context: CommandContext, run_id: RunId, command: commands.Delete
) -> None:
    """Post a `DeleteDescendants` for each group that has descendants, with the log index at which it was surveyed.

    A message is routed by a run's id, so each is addressed to one descendant in its group.
    """
    # Once a cluster has added groups, an id no longer determines its group, so the command lists the groups' numbers.
    # Until then the list is empty, and each message gets 0, which means the group that its address hashes to.
    groups = chain(command.groups, repeat(0))
    for descendant, index in zip(command.descendants, command.indexes, strict=True):
        deletion = commands.DeleteDescendants(run_id, Index(index), group=next(groups))
        send_queue.post(context, Say(descendant, deletion.encode()))


def delete_descendants(context: CommandContext, command: commands.DeleteDescendants) -> Result:
    """Delete a batch of a run's descendants. If some may remain, post a message that continues here."""
    txn, run_id = context.txn, runs.check_run_id(command.run_id)
    if command.after and not runs.check_child_id(command.after).startswith(f"{run_id}/"):
        raise UsageError(f"{command.after:.200} is no descendant of run {run_id}")
    budget = KEYS_MAX - retention.continue_deletion(txn, KEYS_MAX)
    # `after` is the last run that is dealt with. The next message is addressed to `last_seen`, whose id routes it
    # back to this group.
    after = last_seen = command.after
    for run in _descendants(txn, run_id, after):
        last_seen = run.id
        if budget <= 0:
            break
        after = run.id
        # A descendant that was started or retried after the survey must stay.
        may_delete = _is_as_surveyed(run, command.index)
        # A run that is skipped costs one unit too, so that the entry's work stays bounded.
        budget -= retention.delete_now(context, run, budget) if may_delete else 1
    if budget <= 0 and last_seen:
        send_queue.post(context, Say(last_seen, replace(command, after=after).encode()))
        return ok_result(UNFINISHED)
    notes.drop(txn, notes.lock(run_id))
    return ok_result(DONE)


def _is_as_surveyed(run: Run, index: Index) -> bool:
    """Return whether a run has ended, no other group needs it, and it was not started or retried after ``index``."""
    return not run.live and not run.is_referenced and run.epoch <= index
