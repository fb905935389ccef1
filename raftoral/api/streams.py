"""Answers that are streams: server-sent events.

Owns the form of a stream. A named event carries JSON; ``end`` means that the stream is complete, ``error``
carries a code and a message; a stream that ends without either was cut off. A comment now and then
shows that the connection lives.

Source: the HTML standard, section "Server-sent events".
"""

from __future__ import annotations

import asyncio
import math
from base64 import b64encode
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias

from starlette.responses import StreamingResponse

from raftoral.api.failures import problem_of
from raftoral.convert import to_json
from raftoral.errors import NodeStopped

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable

    from starlette.requests import Request

ALIVE_SECONDS: Final = 15.0
"""How long a stream says nothing at most."""

SOON_SECONDS: Final = 1.0
"""How long the first event is waited for until the answer begins without it."""

WAIT_SECONDS_MAX: Final = 60.0
"""The longest that one request waits for a run; clients poll again."""

MOUNTED_SECONDS: Final = 5.0
"""The same, and the longest stream, in an application that has its own server.

That cannot say that it stops, and waits for its requests then.
"""

# Without the second, nginx holds events back until its buffer is full.
_HEADERS: Final = {"cache-control": "no-store", "x-accel-buffering": "no"}


Pack: TypeAlias = "Callable[[object], bytes]"


class Message(NamedTuple):
    """One event of a stream: its name, its body, and an id to go on behind it."""

    name: str
    body: object
    id: str = ""

    def encode(self, pack: Pack | None = None) -> bytes:
        """Return the event as it is sent; its body is JSON, or in base64 what ``pack`` makes of it."""
        mark = f"id: {self.id}\n" if self.id else ""
        return b"%sevent: %s\ndata: %s\n\n" % (
            mark.encode(),
            self.name.encode(),
            to_json(self.body) if pack is None else b64encode(pack(self.body)),
        )


def wait_seconds(request: Request) -> float:
    """Return how long a request may wait for a run."""
    return WAIT_SECONDS_MAX if request.app.state.stopping else MOUNTED_SECONDS


def stopping(request: Request) -> asyncio.Event:
    """Return the event that ends a stream: the server stops, or `MOUNTED_SECONDS` are over."""
    event: asyncio.Event | None = request.app.state.stopping
    if event is None:
        event = asyncio.Event()
        asyncio.get_running_loop().call_later(MOUNTED_SECONDS, event.set)
    return event


async def streamed(
    messages: AsyncIterator[Message],
    doing: str,
    stopping: asyncio.Event,
    seconds: float | None,
    *,
    pack: Pack | None = None,
) -> StreamingResponse:
    """Return the answer that sends ``messages``.

    Errors that come soon are raised, so that they have a status; later ones are events. It ends
    after ``seconds``, even if more may come; when the server is ``stopping`` it breaks off, and the
    caller may ask elsewhere for the rest.
    """
    first = asyncio.ensure_future(anext(messages, None))
    await asyncio.wait({first}, timeout=SOON_SECONDS)
    if first.done():
        first.result()
    body = _body(messages, first, doing, stopping, seconds, pack)
    return StreamingResponse(body, 200, _HEADERS, "text/event-stream")


async def _body(
    messages: AsyncIterator[Message],
    coming: asyncio.Future[Message | None],
    doing: str,
    stopping: asyncio.Event,
    seconds: float | None,
    pack: Pack | None,
) -> AsyncIterator[bytes]:
    loop = asyncio.get_running_loop()
    end = math.inf if seconds is None else loop.time() + seconds
    stop = asyncio.ensure_future(stopping.wait())
    try:
        while True:
            while not coming.done():
                silence = min(ALIVE_SECONDS, end - loop.time())
                if silence <= 0:
                    yield _END
                    return
                either: set[asyncio.Future[Any]] = {coming, stop}
                await asyncio.wait(either, timeout=silence, return_when=asyncio.FIRST_COMPLETED)
                if stop.done():
                    yield _STOPS
                    return
                if not coming.done() and loop.time() < end:
                    yield b": waiting\n\n"
            message = coming.result()
            if message is None:
                yield _END
                return
            yield message.encode(pack)
            coming = asyncio.ensure_future(anext(messages, None))
    except Exception as error:
        yield Message("error", problem_of(error, doing)).encode(pack)
    finally:
        stop.cancel()
        coming.cancel()
        with suppress(Exception, asyncio.CancelledError):
            await coming


_END: Final = Message("end", {}).encode()
_STOPS: Final = Message(
    "error",
    {
        "code": NodeStopped.code,
        "message": "this stream ends before the run does; connect again to continue",
    },
).encode()
