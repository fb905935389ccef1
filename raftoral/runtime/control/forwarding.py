"""Decides when a message between groups follows its run's id to an added group (`raftoral.runtime.base.locating`).

A message waits in the lane of the first group that it is not known to have left. If that is wrong, the group refuses it
with ``moved``, so "stays" needs no read barrier here. A message leaves a group with its id, unless the group has its
receipt: a later group would handle it a second time.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from raftoral.ids import GroupId
from raftoral.machines import commands, outbox
from raftoral.machines.records import heirs
from raftoral.runtime.base.locating import IDS_PER_CALL

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from raftoral.kv import Reader
    from raftoral.runtime.base.routing import Routing
    from raftoral.values import Value


class Route(NamedTuple):
    """The groups that may have to receive a message for ``run_id``, oldest first."""

    run_id: str
    chain: Sequence[GroupId]
    receipt: int = 0
    """For an ask or its withdrawal, the number of the ask's message."""


def route_of(routing: Routing, number: int, message: outbox.Message) -> Route:
    """Return the route of a message. One for a group, a schedule or a queue follows no id."""
    to = outbox.receiver_of(message)
    match commands.decode(message.command) if isinstance(message, outbox.Say) else None:
        case commands.DeleteDescendants(group=group):
            return Route(to, [GroupId(group) or routing.founding_group(to)])
        case commands.ScheduledEnded() | commands.ScheduledLive() | commands.AskPermits():
            return Route(to, [routing.founding_group(to)])
        case commands.AskRun(withdraws=withdraws):
            return Route(to, routing.locator.chain(to), withdraws or number)
        case _:
            return Route(to, routing.locator.chain(to))


def is_known_to_leave(routing: Routing, group: GroupId, sender: GroupId, route: Route) -> bool:
    """Return whether this node can tell without a peer that a message has left ``group``."""
    if not route.receipt and group not in routing.locator.remaining(route.run_id):
        return True
    return routing.is_here(group) and _has_left(
        routing.state(group), sender, route.run_id, route.receipt
    )


async def find_leaving(
    routing: Routing, group: GroupId, sender: GroupId, routes: Mapping[int, Route], *, latest: bool
) -> list[int]:
    """Return the numbers of the messages that have left ``group``; with ``latest``, after a read barrier.

    The messages to one run are examined in one state, so that none overtakes an earlier one.
    """
    receipts: dict[str, list[Any]] = {}
    for number, route in routes.items():
        receipts.setdefault(route.run_id, []).append([number, route.receipt])
    rows, leaving = [[*each] for each in receipts.items()], []
    for start in range(0, len(rows), IDS_PER_CALL):
        body: list[Any] = [group, sender, rows[start : start + IDS_PER_CALL], latest]
        leaving += await routing.call_any(group, "outbox.left", partial(serve_left, routing), body)
    for number in leaving:
        routing.locator.note_left(routes[number].run_id, group)
    return sorted(leaving)


async def serve_left(
    routing: Routing, group: GroupId, sender: GroupId, rows: list[Any], latest: bool
) -> Value:
    """Return the numbers of the messages that have left a local group."""
    routing.check_here([group])
    if latest:
        await routing.barrier(group)
    return [
        number
        for run_id, messages in rows
        for number, receipt in messages
        if _has_left(routing.state(group), sender, run_id, receipt)
    ]


def _has_left(state: Reader, sender: GroupId, run_id: str, receipt: int) -> bool:
    # A group records no receipt for an id that has left, so even a lagging replica has them all.
    return heirs.has_left(state, run_id) and not outbox.has_receipt(state, sender, receipt)
