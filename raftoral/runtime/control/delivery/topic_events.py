"""Prepares the messages that forward a topic's events to its subscribers.

An event is published to a key with 1,000 subscribers. The key's Raft group stores the payload once, and a `Forward`
message for each subscriber (`raftoral.machines.topics.hubs`). Before its leader delivers such a message
(`raftoral.runtime.control.delivery.send_queues`), this module puts the payload into the command.

Usually the payload is copied as it is. But a run that started before the cluster had keys is not encrypted, and can
read only plain values. So a plain payload is encrypted (*sealed*) for an encrypted subscriber, and an encrypted one is
decrypted for a plain subscriber.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from raftoral.codec import unpack
from raftoral.errors import ResultExpired, Unavailable, UnknownRun
from raftoral.ids import RunId
from raftoral.machines import send_queue
from raftoral.replay.history import sealed_in

if TYPE_CHECKING:
    from raftoral.ids import GroupId
    from raftoral.runtime.control.delivery.asks import Asks


async def prepare(asks: Asks, group: GroupId, message: send_queue.Forward) -> bytes:
    """Return the command that delivers an event from ``group``, in a form that its subscriber can read."""
    encryption = asks.routing.encryption
    payload = send_queue.shared_payload(asks.routing.state(group), message)
    # The group drops a shared payload when the last message that needs it is done.
    if payload is None:
        raise Unavailable("another leader has delivered the event meanwhile")
    if encryption.is_on or message.encrypted:
        run_id = RunId(message.to)
        if message.encrypted or await _is_encrypted_if_retried(asks, run_id):
            is_payload_plain = sealed_in(unpack(payload)) is None
            if is_payload_plain:
                payload = await encryption.seal(payload)
        else:
            # `for_run` decrypts an encrypted payload, unless the subscriber has become encrypted since it subscribed.
            payload = await asks.for_run(run_id, payload)
    return message.command_with(payload)


async def _is_encrypted_if_retried(asks: Asks, run_id: RunId) -> bool:
    """Return whether a plain subscriber has ended, and would be encrypted by a retry.

    Only that retry can read the event, so the payload must be encrypted. A retry encrypts a plain run if the cluster's
    encryption `covers_all`.
    """
    with suppress(UnknownRun, ResultExpired):
        return asks.routing.encryption.covers_all and (await asks.lookup.show(run_id)).ended
    return False
