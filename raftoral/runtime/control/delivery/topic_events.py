"""Prepares the messages that forward a topic's events (`raftoral.machines.topics.hubs`)."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.codec import unpack
from raftoral.errors import Unavailable
from raftoral.ids import RunId
from raftoral.machines import send_queue
from raftoral.replay.history import sealed_in

if TYPE_CHECKING:
    from raftoral.ids import GroupId
    from raftoral.runtime.control.delivery.asks import Asks


async def prepare(asks: Asks, group: GroupId, message: send_queue.Forward) -> bytes:
    """Return the command that delivers an event. It needs no application, and keys only if one run predates them."""
    encryption = asks.routing.encryption
    payload = send_queue.shared_payload(asks.routing.state(group), message)
    if payload is None:
        raise Unavailable("another leader has delivered the event meanwhile")
    if encryption.is_on or message.encrypted:
        if not message.encrypted:  # It may have become so since it subscribed.
            payload = await asks.for_run(RunId(message.to), payload)
        elif sealed_in(unpack(payload)) is None:
            payload = await encryption.seal(payload)
    return message.command_with(payload)
