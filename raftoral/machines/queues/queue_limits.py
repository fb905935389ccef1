"""Sets the limits of a queue, which application code *declares* and an operator may *edit*.

The code declares five calls at once for `payments`. During an outage, an operator lowers that to one. If a node
restarted and declared five again, the edit would be lost. So an edit stays in force while the code only repeats limits
that it has declared before (`_takes_effect`).

New limits also change what is stored for the old ones (`raftoral.machines.queues.queues`). So `set_limits` rebuilds the
*ring* of recent start times, by which a rate is enforced, and the *ready index*, which has the calls that are next in
turn. Then it grants *permits* to the waiting calls that may now start.

``context.supports(feature)`` is false for a log entry from before the cluster had that feature. Such an entry must have
the effect that it had then, or replicas would differ.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftoral.errors import InvalidInput
from raftoral.ids import Millis
from raftoral.machines import declarations, keyspace
from raftoral.machines.base import ok_result
from raftoral.machines.commands import PutQueue
from raftoral.machines.context import Refused, check_slot
from raftoral.machines.deduplication import apply_once
from raftoral.machines.queues import grants, queues
from raftoral.machines.queues.grants import GRANTS_MAX
from raftoral.machines.queues.queues import NO_KEY, Queue
from raftoral.replay.effects import check_key
from raftoral.replay.effects.queues import NO_LIMIT, Limits

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftoral.machines import commands
    from raftoral.machines.base import Result
    from raftoral.machines.context import CommandContext


def command_for(name: str, limits: Limits, **options: Any) -> PutQueue:
    """Return the command that gives a queue these limits. ``options`` are its other fields."""
    rate_per_key = limits.rate_per_key if limits.has_key_rate else 0
    return PutQueue(
        name,
        limits.concurrency,
        limits.rate,
        limits.per,
        limits.per_key,
        fair=limits.fair,
        rate_per_key=rate_per_key,
        **options,
    )


def merged(name: str, old: Limits | None, new: Limits, named: Sequence[str]) -> Limits:
    """Return a queue's ``old`` limits, with the ``named`` ones of ``new``.

    Raises `Refused` if that sets a period (``per``) for a queue without a rate.
    """
    changes: dict[str, Any] = {each: getattr(new, each) for each in Limits._fields if each in named}
    limits = (old or Limits())._replace(**changes)
    has_rate = limits.rate != NO_LIMIT or limits.has_key_rate
    if "per" in named and limits.per != Limits().per and not has_rate:
        raise Refused(
            InvalidInput.code,
            f"`per` has no effect, because queue {name} has no rate; give it a rate too",
        )
    return limits


def set_limits(context: CommandContext, command: commands.PutQueue) -> Result:
    """Set a queue's limits. A declaration that the code only repeats does not replace those of an operator."""
    name = check_key(command.queue)
    check_slot(context.txn, name)
    stated = Limits(
        command.concurrency,
        command.rate,
        Millis(command.per),
        command.per_key,
        command.fair,
        command.rate_per_key or NO_LIMIT,
    )
    stated.check()

    def change() -> Result:
        queue = queues.find(context.txn, name) or Queue(name)
        # An edit may name only some of the limits (``named``), and leave the others as they are.
        limits = merged(name, queue.limits, stated, command.named) if command.named else stated
        if not _takes_effect(context, command, queue, limits):
            return ok_result("known")
        # The limits come from code, and not from an operator.
        if command.declared:
            queue = queue._replace(declared=limits)
        _install(context, queue, limits)
        return ok_result("set")

    arguments: list[int | str] = [*stated.stored(), *command.named]
    # An operator's request takes effect only once, even if a duplicate arrives after a later edit.
    results_key = queues.section_prefix(b"g", name)
    return apply_once(context, results_key, command, arguments, change)


def _install(context: CommandContext, queue: Queue, limits: Limits) -> None:
    """Store a queue with new limits, rebuild what depends on them, and let the calls start that they allow."""
    is_index_stale = grants.index_settings(queue.limits) != grants.index_settings(limits)
    # `Queue.grants` counts the permits of a *fair* queue, in which the calls' keys take turns. Others keep no count.
    queue = queue._replace(limits=limits, grants=queue.grants if limits.fair else 0)
    queue = _rebuild_start_times(context, queue)
    queues.store(context, queue)
    if is_index_stale:
        # `NO_KEY` sorts before all keys, so the whole index is rebuilt.
        grants.reindex(context, queue, first=NO_KEY)
    grants.grant(context, [queue.name], GRANTS_MAX)


def _takes_effect(
    context: CommandContext, command: commands.PutQueue, queue: Queue, new: Limits
) -> bool:
    """Record a declaration or an operator's edit, and return whether it changes the queue.

    A declaration's ``source`` says who makes it, such as a workflow. The queue's record has the last source, the limits
    that were declared so far (``known``), and whether an operator's edit is in force instead (``is_overridden``).
    """
    txn, key = context.txn, b"q/d/" + queue.name.encode()
    record = declarations.find(txn, key)
    is_edit = not command.declared
    # An operator's edit always takes effect. A declaration that names no source does unless it repeats the last one.
    if is_edit or not command.source:
        if not is_edit and queue.declared == new:
            return False
        if record is not None:
            declarations.store(txn, key, record._replace(is_overridden=is_edit))
        return True
    # A new queue has no record, nor has one that an older release has declared. Build one from its limits.
    known = [] if queue.declared is None else [str(queue.declared)]
    record = record or declarations.Record(
        source="", is_overridden=queue.limits != queue.declared, known=known
    )
    # ``defers`` marks a declaration from another version of a workflow than its main one, such as an older version that
    # still has runs. It must not replace the limits that another source has declared.
    if command.defers and queue.declared is not None and record.source != command.source:
        return False
    # An operator's edit stays in force while the code only repeats limits that it has declared before.
    is_in_force = declarations.accept(txn, key, record, command.source, str(new))
    is_stored_already = queue.limits == new and queue.declared == new
    return is_in_force and not is_stored_already


def _rebuild_start_times(context: CommandContext, queue: Queue) -> Queue:
    """Rebuild the ring buffer of recent start times for the queue's new rate; return the updated queue.

    The ring has one slot for each call that the rate allows in a period. If the rate is lowered, the older times are
    stored after the ring, so that they still count if it is raised again. The highest rate bounds their number.
    """
    prefix = queues.section_prefix(b"b", queue.name)
    start_times = sorted(data for _, data in context.txn.scan(prefix))
    keyspace.clear(context.txn, prefix)
    rate = 0 if queue.limits is None or queue.limits.rate == NO_LIMIT else queue.limits.rate
    kept = start_times[-rate:] if rate else []
    surplus = start_times[: len(start_times) - len(kept)]
    # Entries from before this feature dropped the surplus, and must apply as they did.
    stored = kept + surplus if context.supports("surplus_starts") else kept
    for number, started_at in enumerate(stored):
        context.txn.put(prefix + keyspace.u64(number), started_at)
    # The ring is oldest first from slot 0. So the next start takes the first free slot, or slot 0 if the ring is full.
    return queue._replace(begun=len(kept))
