"""The helpers of `test_sleep.py` that other tests use too."""

import asyncio
from collections import Counter

from tests.groups.toy import QUICK
from tests.waiting import until_async

BEAT_S = QUICK.heartbeat_ticks * QUICK.tick_ms / 1_000


async def asleep(cluster, *gids):
    """Return the leader of the first group and its followers, once all groups sleep."""
    nodes = await cluster.three(*gids)
    await until_async(lambda: not any(node.host._awake for node in nodes))
    await asyncio.sleep(4 * BEAT_S)
    return nodes


async def frames_in_a_second(cluster):
    """Count the frames of each kind."""
    sent = Counter()
    cluster.network.loses = lambda _sender, _to, frame: sent.update([frame.kind])
    await asyncio.sleep(1)
    return sent
