"""Decides when a message between Raft groups follows its run's id to a group that was added later.

A cluster grows, and group 3 passes some of its ids on to group 15. No run moves: group 3 keeps the ids that it has, and
every other id of that range has *left* it for good. So a message for order-7 belongs to group 3 if that has the run,
and otherwise to group 15. The groups that may have an id, oldest first, are its *chain*
(`raftoral.runtime.base.locating`).

The sender has one *lane* of waiting messages for each receiving group
(`raftoral.runtime.control.delivery.send_queues`). A message waits in the lane of the first group that its id is not
known to have left. If that guess is wrong, the group refuses the message with ``moved``, and it passes on to the next
lane. So a stale replica is good enough for the guess.

There is one exception. An *ask* is a step by which one run signals, updates, cancels or awaits another. Suppose that
group 3 has handled an ask, which failed because order-7 did not exist, and that the message is then sent again. Group
15 would handle it a second time, and it might take effect although its step has failed. So an ask stays with a group
that has its *receipt*, the record that it was handled. So does the message that withdraws it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from raftoral.ids import GroupId
from raftoral.machines import commands, send_queue
from raftoral.machines.records import heirs
from raftoral.runtime.base.locating import IDS_PER_CALL

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from raftoral.runtime.base.routing import Routing


class Route(NamedTuple):
    """The groups that may have to receive a message for ``run_id``, oldest first."""

    run_id: str
    chain: Sequence[GroupId]
    receipt: int = 0
    """For an ask or its withdrawal, the number of the ask's message, under which its receipt is stored. Otherwise 0."""


def route_of(routing: Routing, number: int, message: send_queue.Message) -> Route:
    """Return the route of the message with this ``number`` in its sender's queue.

    A message for a run gets the id's whole chain. One that only a particular group can handle gets just that group.
    """
    to = send_queue.receiver_of(message)
    # A `Say` is a message that carries a ready command.
    match commands.decode(message.command) if isinstance(message, send_queue.Say) else None:
        # This command deletes the runs that have not changed since a log index, and that index means something only in
        # the log of ``group``. A ``group`` of 0 stands for the id's *founding* group, the first of its chain.
        case commands.DeleteDescendants(group=group):
            return Route(to, [GroupId(group) or routing.founding_group(to)])
        # These commands are for a schedule or a queue, and those stay in their founding group.
        case (
            commands.ScheduledEnded()
            | commands.ScheduledLive()
            | commands.AskPermits()
            | commands.SuspendPermit()
        ):
            return Route(to, [routing.founding_group(to)])
        # `withdraws` is the number of the ask that this message takes back, or 0.
        case commands.AskRun(withdraws=withdraws):
            return Route(to, routing.locator.chain(to), withdraws or number)
        case _:
            return Route(to, routing.locator.chain(to))


def is_known_to_leave(routing: Routing, group: GroupId, sender: GroupId, route: Route) -> bool:
    """Return whether this node can tell, without calling a peer, that a message from ``sender`` must skip ``group``."""
    # `remaining` is the chain without the groups that this node remembers the id to have left. That is not enough for
    # an ask, which must stay if `group` has its receipt.
    if not route.receipt and group not in routing.locator.remaining(route.run_id):
        return True
    # Otherwise only a replica of `group` on this node can tell.
    return (
        routing.is_here(group)
        and heirs.has_left(routing.state(group), route.run_id)
        and not send_queue.has_receipt(routing.state(group), sender, route.receipt)
    )


class AskReceipts:
    """Reads the receipts of asks from the group that their targets' ids have left."""

    def __init__(self, routing: Routing) -> None:
        self._routing = routing
        self._receipts_method = routing.serve_plain("outbox.receipts", self._serve_receipts)

    async def without_receipt(
        self, group: GroupId, sender: GroupId, routes: Mapping[int, Route]
    ) -> list[int]:
        """Return, in order, the numbers of the messages that must pass on from ``group`` to the next one.

        ``routes`` has messages by number, whose ids have all left ``group``. Only those with a receipt there stay.
        """
        asks = [[route.run_id, route.receipt] for route in routes.values() if route.receipt]
        receipts = set()
        for start in range(0, len(asks), IDS_PER_CALL):
            batch = asks[start : start + IDS_PER_CALL]
            # The first `group` selects the member to call. The other arguments are those of `_serve_receipts`.
            receipts.update(await self._receipts_method.on_any_member(group, group, sender, batch))
        return sorted(number for number, route in routes.items() if route.receipt not in receipts)

    async def _serve_receipts(self, group: GroupId, sender: GroupId, asks: list[Any]) -> list[Any]:
        """Return the receipts that a local group has for ``asks``, which are pairs of a target's id and a number."""
        routing = self._routing
        routing.check_here([group])
        # A group handles no new ask for an id that has left it. So a replica which shows that the ids have left already
        # has the receipts of all their asks. Any other replica lags, and `barrier` waits until it has caught up.
        if not all(heirs.has_left(routing.state(group), run_id) for run_id, _ in asks):
            await routing.barrier(group)
        return [
            each for _, each in asks if send_queue.has_receipt(routing.state(group), sender, each)
        ]
