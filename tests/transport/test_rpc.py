"""A reply counts only on the connection of its request."""

import asyncio
from unittest.mock import Mock

from raftoral.transport.rpc import Rpc, _reply_frame


def test_another_connection_cannot_answer_a_call():
    async def call():
        rpc, asked, other = Rpc(), Mock(), Mock()
        response = asyncio.create_task(rpc.call(asked, "method", None, timeout=60))
        await asyncio.sleep(0)
        rpc.on_reply(other, _reply_frame(1, "from another"))
        rpc.on_reply(asked, _reply_frame(1, "from the peer"))
        return await response

    assert asyncio.run(call()) == "from the peer"
