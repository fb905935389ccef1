"""Traces the kept events of a topic's key: their payloads, and which runs have received them.

An order still waits for its payment, although the event was published. Did it go to another key, or is it unread in the
order's mailbox? A topic keeps its recent events in a *hub*, the built-in run of one key, and this module lists them
with their fates.

That takes two kinds of read. The hub's Raft group knows an event's *addressees*, the first few runs to which it has
sent the event (`raftoral.machines.topics.addressees`). The group of each such run knows the event's *fate* there:
received, unread or set aside. Reporting each fate back to the hub instead would cost a commit for every event.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from raftoral.codec import unpack
from raftoral.errors import InvalidInput, RaftoralError
from raftoral.interface.views import DeliveryView, KeptEventView, TopicKeyView
from raftoral.machines.records import runs
from raftoral.machines.runs import mail
from raftoral.machines.topics import addressees, hubs
from raftoral.replay import topic_ids
from raftoral.runtime.visibility import approval_views
from raftoral.runtime.visibility.topic_views import SUBSCRIBERS_SHOWN_MAX

if TYPE_CHECKING:
    from raftoral.ids import RunId
    from raftoral.interface.operations.runs import KeptEvents
    from raftoral.kv import Reader
    from raftoral.runtime.base.routing import Routing
    from raftoral.runtime.visibility.lookup import Lookup

EVENTS_MAX: Final = 100
BRIEF_BYTES_MAX: Final = 4_096
"""A brief response leaves out larger payloads."""


class KeptEventReader:
    """Serves `raftoral.interface.operations.runs.KeptEvents` on one node."""

    def __init__(self, routing: Routing, lookup: Lookup) -> None:
        self._routing, self._lookup = routing, lookup
        # Each of these registers a handler for peers. The returned object calls it on a member of a given group.
        self._kept_method = routing.serve_plain("topic.kept", self._serve_kept)
        self._fates_method = routing.serve_plain("topic.fates", self._serve_fates)

    async def read(self, op: KeptEvents) -> TopicKeyView:
        """Return the totals of a key, and a page of its events, newest first."""
        if not topic_ids.is_hub_id(op.id):
            raise InvalidInput(
                f"{op.id} is not the run of a topic's key; such an id is {topic_ids.PREFIX}NAME:KEY"
            )
        # Until an upgrade is finished, other nodes may lack the methods below. The hub's view has the totals.
        if not self._routing.supports("traced_events"):
            return (await self._lookup.show(op.id)).topic_key or TopicKeyView()
        # The hub stores an event under the id with which it delivers it, which is derived from the publisher's id.
        wanted = op.event_id and topic_ids.delivered_id(op.id, topic_ids.event_id(op.event_id))
        group = await self._routing.find_group(runs.check_known_id(op.id))
        # `examples` are some of the subscribers. `*_` skips fields that a later release may add.
        events, subscribers, examples, rows, *_ = await self._kept_method.on_any_member(
            group, op.id, op.before or 0, min(op.limit, EVENTS_MAX), wanted or "", op.brief
        )
        kept = [await self._view_of(*row) for row in rows]
        return TopicKeyView(events, subscribers, examples, await self._with_fates(kept))

    async def _view_of(
        self, number: int, event_id: str, at: int, stored: bytes, omitted: int, *sent: Any
    ) -> KeptEventView:
        """Return the view of a row from `_serve_kept`.

        ``omitted`` is the size of a payload that is left out, or 0. ``sent`` has the addressees, and whether there were
        more.
        """
        run_ids, has_more, *_ = sent
        payload = None
        if not omitted:
            payload = await approval_views.readable_value(unpack(stored), self._routing.encryption)
        deliveries = [DeliveryView(each) for each in run_ids]
        return KeptEventView(number, event_id, at, payload, omitted, deliveries, has_more)

    async def _with_fates(self, kept: list[KeptEventView]) -> list[KeptEventView]:
        """Fill in the state of each delivery, with one call for each run."""
        event_ids: dict[str, list[str]] = defaultdict(list)
        for event in kept:
            for each in event.deliveries:
                event_ids[each.run].append(event.id)
        found = await asyncio.gather(*map(self._fates, event_ids, event_ids.values()))
        fates = dict(zip(event_ids, found, strict=True))

        def with_states(event: KeptEventView) -> KeptEventView:
            run_ids = [each.run for each in event.deliveries]
            states = [DeliveryView(each, fates[each].get(event.id, "")) for each in run_ids]
            return replace(event, deliveries=states)

        return [*map(with_states, kept)]

    async def _fates(self, run_id: str, event_ids: list[str]) -> dict[str, str]:
        """Return the fate of each of these events in one run, by the event's id; nothing if the run cannot be read."""
        try:
            group = await self._routing.find_group(runs.check_known_id(run_id))
            fates = await self._fates_method.on_any_member(group, run_id, event_ids)
        except RaftoralError:  # For example, the run has expired, or its group is down.
            return {}
        return dict(zip(event_ids, fates, strict=True))

    async def _state_with(self, run_id: str) -> tuple[Reader, RunId]:
        """Return the current state of the local group that has a run, and the run's id."""
        checked_id = runs.check_known_id(run_id)
        group = await self._routing.find_group(checked_id)
        self._routing.check_here([group])
        # This may wait for the replica to catch up, and the node may lose the replica meanwhile. So check again.
        await self._lookup.find_latest(group, checked_id)
        self._routing.check_here([group])
        return self._routing.state(group), checked_id

    async def _serve_fates(self, run_id: str, event_ids: list[str]) -> list[str]:
        state, checked_id = await self._state_with(run_id)
        # A topic's event reaches a run as a signal with the same id.
        return [mail.fate_of_signal(state, checked_id, each) for each in event_ids]

    async def _serve_kept(
        self, hub_id: str, before: int, limit: int, wanted: str, brief: bool
    ) -> list[Any]:
        """Return a hub's numbers of events and subscribers, some of the subscribers, and a row for each event.

        The events are the newest ones below the number ``before``, or only the one with the id ``wanted``. 0 and ""
        select all.
        """
        state, _ = await self._state_with(hub_id)
        hub = hubs.find(state, hub_id)
        examples = hubs.first_subscribers(state, hub_id, SUBSCRIBERS_SHOWN_MAX)
        # An event from before release 3.0 has no record of its addressees. Show the present subscribers, which may have
        # got it.
        unrecorded = addressees.Addressees(examples[: addressees.NAMED_MAX], has_more=True)
        rows: list[Any] = []
        # The hub numbers its events, and keeps those from `first` to just before `end`.
        for number in reversed(range(hub.first, min(hub.end, before or hub.end))):
            if len(rows) == limit:
                break
            event_id, at, payload = hubs.kept_event(state, hub_id, number)
            if wanted in ("", event_id):
                omitted = len(payload) if brief and len(payload) > BRIEF_BYTES_MAX else 0
                first, has_more = addressees.find(state, hub_id, number) or unrecorded
                stored = b"" if omitted else payload
                rows.append([number, event_id, at, stored, omitted, [*first], has_more])
        return [hub.events, hub.subscribers, examples, rows]
