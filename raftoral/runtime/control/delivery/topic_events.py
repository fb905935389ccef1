"""Prepares the messages that forward a topic's events (`raftoral.machines.topics.hubs`)."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.codec import pack_value, unpack
from raftoral.errors import Unavailable
from raftoral.machines import send_queue
from raftoral.replay.history import sealed_in

if TYPE_CHECKING:
    from raftoral.ids import GroupId
    from raftoral.runtime.base.routing import Routing


async def prepare(routing: Routing, group: GroupId, message: send_queue.Forward) -> bytes:
    """Return the command that delivers an event. It needs no application, and keys only if one run predates them."""
    payload, encryption = (
        send_queue.shared_payload(routing.state(group), message),
        routing.encryption,
    )
    if payload is None:
        raise Unavailable("another leader has delivered the event meanwhile")
    if encryption.is_on or message.encrypted:
        value = unpack(payload)
        is_encrypted = sealed_in(value) is not None
        if message.encrypted and not is_encrypted:
            payload = await encryption.seal(payload)
        elif is_encrypted and not message.encrypted:
            payload = pack_value(await encryption.open(value))
    return message.command_with(payload)
