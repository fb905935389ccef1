"""Waits until a subscriber's mailbox has the events that were published for it, so that those beat its timers.

An order waits until 12:00 for the event ``paid``. That is published at 11:59:59 to a *hub*, the built-in run of the
topic's key. The hub is in another Raft group, whose message needs a moment to reach the order's mailbox. Without this
code the timer would win, although the payment was acknowledged in time.

So before such a timer fires, the node that executes the order calls `UndeliveredEvents.wait` (from
`raftoral.owner.barrier`). That asks each hub's group for its last undelivered event for the order, and waits until the
mailbox has that event. A hub's events arrive in order, so the earlier ones are there too. Later events do not extend
the wait.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from typing import TYPE_CHECKING, Final

from raftoral.ids import GroupId
from raftoral.machines import send_queue
from raftoral.machines.runs import mail
from raftoral.machines.topics import hubs, subscriptions

if TYPE_CHECKING:
    from raftoral.ids import RunId
    from raftoral.runtime.base.routing import Routing

HUBS_PER_CALL: Final = 500
PAUSE_FIRST_S: Final = 0.01
PAUSE_MAX_S: Final = 1.0


class UndeliveredEvents:
    """Asks hubs for their undelivered events, and responds for local ones. Call all methods on the node's loop."""

    def __init__(self, routing: Routing) -> None:
        self._routing = routing
        self._method = routing.serve_plain("topic.undelivered", self._serve)

    async def wait(self, group: GroupId, run_id: RunId) -> None:
        """Return once this node's replica of a run has each event that was committed for it before the call.

        Raises `Unavailable` if a group cannot tell.
        """
        routing = self._routing
        # This raises if the group has left this node, which can happen during each wait.
        routing.check_here([group])
        # The run's subscriptions, by the id of their hub.
        own = subscriptions.of_run(routing.state(group), run_id)
        by_group: defaultdict[GroupId, list[str]] = defaultdict(list)
        for hub_id, each in own.items():
            # The run's group has sent the hub a numbered message to subscribe. `token` is that number.
            await self._wait_for_request(group, each.token)
            by_group[await routing.find_group(hub_id)].append(hub_id)
        for hub_group, ids in by_group.items():
            for start in range(0, len(ids), HUBS_PER_CALL):
                await self._wait_for_hubs(
                    group, run_id, hub_group, ids[start : start + HUBS_PER_CALL]
                )
        # A hub stops reporting an event once another replica of the run's group has applied its delivery. This replica
        # may lag behind that, so wait until it has caught up.
        await routing.barrier(group)

    async def _wait_for_request(self, group: GroupId, number: int) -> None:
        """Wait until a hub has got the request for a subscription, which is the outgoing message ``number``.

        A workflow's step `Subscribe` normally ends only after that, so this returns at once. But a cluster that is
        rebuilt from surviving disks sends each request again, and no step waits for those repetitions.
        """
        pause_s = PAUSE_FIRST_S
        self._routing.check_here([group])
        while send_queue.is_pending(self._routing.state(group), number):
            await asyncio.sleep(pause_s := min(2 * pause_s, PAUSE_MAX_S))
            self._routing.check_here([group])

    async def _wait_for_hubs(
        self, group: GroupId, run_id: RunId, hub_group: GroupId, hub_ids: list[str]
    ) -> None:
        """Wait for the last event that each hub has sent by now, and not for later ones, which may never cease."""
        # Call `_serve` on a member of the hubs' group. It returns the id of the last undelivered event, by hub.
        awaited = await self._method.on_group(hub_group, hub_group, run_id, hub_ids)
        pause_s = PAUSE_FIRST_S
        while awaited := self._without_arrived(group, run_id, awaited):
            await asyncio.sleep(pause_s := min(2 * pause_s, PAUSE_MAX_S))
            # A hub that has nothing undelivered any more is done too, even if this replica does not show the event yet.
            pending = await self._method.on_group(hub_group, hub_group, run_id, [*awaited])
            awaited = {hub_id: each for hub_id, each in awaited.items() if hub_id in pending}

    def _without_arrived(
        self, group: GroupId, run_id: RunId, events: dict[str, str]
    ) -> dict[str, str]:
        """Return those of ``events``, an event id for each hub, that the run's mailbox has not got yet."""
        self._routing.check_here([group])
        state = self._routing.state(group)
        return {
            # An event is stored in the mailbox as a signal with the event's id.
            hub: each
            for hub, each in events.items()
            if not mail.SIGNAL.find(state, run_id, each)
        }

    async def _serve(self, group: int, run_id: str, hub_ids: list[str]) -> dict[str, str]:
        """Return the id of the last undelivered event for a run, from each of these local hubs that has one."""
        routing, checked = self._routing, GroupId(group)
        routing.check_here([checked])
        # Wait until this replica has applied all that is committed, so that it misses no acknowledged event.
        await routing.barrier(checked)
        routing.check_here([checked])
        found = {each: hubs.undelivered(routing.state(checked), each, run_id) for each in hub_ids}
        return {hub_id: event_id for hub_id, event_id in found.items() if event_id}
