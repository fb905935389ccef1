"""The pieces of a long call use bounded memory, and give the whole message or an error."""

import asyncio

import pytest

from raftoral.errors import PeerError, Unavailable
from raftoral.transport import long_messages
from raftoral.transport.long_messages import MESSAGE_BYTES_MAX, PIECE_BYTES, LongMessages
from tests.runtime.remote.rig import in_virtual_time

DATA = b"a" * PIECE_BYTES + b"b" * PIECE_BYTES + b"c"


@pytest.mark.parametrize(
    ("order", "pause", "arrives"),
    [("012", 0, True), ("00112", 0, True), ("02", 0, False), ("021", 0, False), ("012", 11, False)],
    ids=["in order", "repeated", "lost", "reordered", "expired"],
)
@in_virtual_time
async def test_a_message_is_whole_or_refused(order, pause, arrives):
    """Its stub yields it once."""
    receiver, sent = LongMessages(), []

    async def call(piece):
        sent.append(piece)

    stub = await LongMessages().send("link", DATA, call)
    for number in order:
        receiver.on_piece("link", sent[int(number)])
    await asyncio.sleep(pause)
    if arrives:
        assert receiver.whole("link", stub) == DATA
    with pytest.raises(Unavailable, match="were lost"):
        receiver.whole("link", stub)


@in_virtual_time
async def test_waiting_and_arriving_messages_are_bounded(monkeypatch):
    """A refused sender may try again."""
    monkeypatch.setattr(long_messages, "WAITING_BYTES_MAX", len(DATA))
    messages = LongMessages()
    sends = [messages.send("link", DATA, lambda _: asyncio.sleep(1)) for _ in range(2)]
    _, refusal = await asyncio.gather(*sends, return_exceptions=True)
    assert isinstance(refusal, Unavailable)
    await messages.send("link", DATA, lambda _: asyncio.sleep(1))
    with pytest.raises(PeerError):
        messages.on_piece("link", [1, MESSAGE_BYTES_MAX, b"x"])
