"""Prepares the messages that forward a topic's events to its subscribers.

An event is published to 1,000 subscribed runs. The Raft group that has their subscriptions stores the payload once, and
a `Forward` message for each subscriber (`raftoral.machines.topics.hubs`). Before its leader delivers such a message,
this module puts the payload into the command.

Usually the payload is copied as it is. But a run that started before encryption was turned on is *plain*: it can read
only unencrypted values. So a plain payload is encrypted (*sealed*) for an encrypted subscriber, and an encrypted one is
decrypted for a plain subscriber.

``asks`` is the node's service for requests to runs. Here it only gives access to the groups, the runs and the cipher.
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
    # `message.encrypted` says whether the subscriber was encrypted when it subscribed. If neither it nor the cluster
    # is, there is nothing to convert.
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

    Suppose that the subscriber has failed. It reads the event only if an operator retries it. If the cluster's
    encryption `covers_all`, the retry of a plain run is encrypted, so the payload must be too.
    """
    # A run that is unknown or has been purged cannot be retried.
    with suppress(UnknownRun, ResultExpired):
        return asks.routing.encryption.covers_all and (await asks.lookup.show(run_id)).ended
    return False
