"""Decides when a message between Raft groups follows its run's id to a group that was added later.

A cluster grows, and group 3 passes a range of run ids on to group 15. No run moves: group 3 keeps the ids that it has,
and every other id of that range has *left* it for good. So a message for order-7 belongs to group 3 if that has the
run, and otherwise to group 15. The list [3, 15] of the groups that may have the id, oldest first, is its *chain*.

The sender tries the first group that the id is not known to have left. If that guess is wrong, the group refuses the
message, and the sender tries the next. So a stale replica is good enough for the guess.

There is one exception, for an *ask*: a step by which one run signals, updates, cancels or awaits another. Suppose that
group 3 has handled an ask, which failed because order-7 did not exist, and that the message is then sent again. Group
15 would handle it a second time, and it might take effect although its step has failed. So a group stores a *receipt*
for an ask that it has handled. The ask then stays with that group, and so does a message that withdraws the ask.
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
    """For an ask or its withdrawal, the number of the ask's message, under which its receipt is stored.

    Otherwise 0. Messages are numbered from 1, so a search for the receipt 0 finds none.
    """


def route_of(routing: Routing, number: int, message: send_queue.Message) -> Route:
    """Return the route of the message with this ``number`` in its sender's queue.

    A message for a run gets the id's whole chain. One that only a particular group can handle gets just that group.
    """
    to = send_queue.receiver_of(message)
    # Only a `Say` carries an encoded command. Every other kind of message takes the last case.
    match commands.decode(message.command) if isinstance(message, send_queue.Say) else None:
        # This command contains an index into the log of ``group``, which would mean nothing to another group. A
        # ``group`` of 0 stands for the first group of the chain, the *founding* group.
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
    # `remaining` is the chain without the groups that this node remembers the id to have left. That settles it for a
    # message that is no ask, and so has no `receipt` number.
    if not route.receipt and group not in routing.locator.remaining(route.run_id):
        return True
    # Otherwise this node needs its own replica of `group`. That must show that the id has left, and have no receipt
    # that would keep the message there.
    return (
        routing.is_here(group)
        and heirs.has_left(routing.state(group), route.run_id)
        and not send_queue.has_receipt(routing.state(group), sender, route.receipt)
    )


class AskReceipts:
    """Asks a group that an id has left whether it has handled asks for that id, which must then not pass on."""

    def __init__(self, routing: Routing) -> None:
        self._routing = routing
        # Register `_serve_receipts` as a remote procedure, and keep the handle by which to call it on other nodes.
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
        # A message that is no ask has the `receipt` 0, which is never in the set. So it passes on.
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
