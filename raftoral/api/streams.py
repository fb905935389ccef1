"""Stream responses as server-sent events.

Each named event carries JSON. The event ``end`` marks a complete stream; ``error`` has a code and a message. A
stream that ends without either was interrupted. A caller may limit a stream's duration with ``wait_ms``. The last
event then has the ``reason`` ``timeout``. Periodic comments keep the connection alive.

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

KEEP_ALIVE_SECONDS: Final = 15.0
"""The interval between keep-alive comments on an idle stream."""

FIRST_EVENT_SECONDS: Final = 1.0
"""How long to wait for the first event before sending the response headers."""

WAIT_SECONDS_MAX: Final = 60.0
"""The longest time that one request waits for a run. Clients then poll again."""

MOUNTED_SECONDS: Final = 5.0
"""The longest wait, and the longest stream, when the API is mounted in an application's own server.

Such a server does not notify us when it stops, and its shutdown waits for open requests.
"""

# Without x-accel-buffering, nginx delays events until its buffer is full.
_HEADERS: Final = {"cache-control": "no-store", "x-accel-buffering": "no"}


Pack: TypeAlias = "Callable[[object], bytes]"


class Message(NamedTuple):
    """One event of a stream. A client can resume the stream after this event by sending its ``id``."""

    name: str
    body: object
    id: str = ""

    def encode(self, pack: Pack | None = None) -> bytes:
        """Encode the event. The body is JSON, or the base64 of ``pack(body)`` if ``pack`` is given."""
        id_line = f"id: {self.id}\n" if self.id else ""
        return b"%sevent: %s\ndata: %s\n\n" % (
            id_line.encode(),
            self.name.encode(),
            to_json(self.body) if pack is None else b64encode(pack(self.body)),
        )


def wait_seconds(request: Request) -> float:
    """Return how long a request may wait for a run."""
    # `stopping` is an `asyncio.Event` in the node's own server, and None if the API is mounted.
    return WAIT_SECONDS_MAX if request.app.state.stopping else MOUNTED_SECONDS


def stopping(request: Request) -> asyncio.Event:
    """Return the event that ends a stream. It is set when the server stops, or after `MOUNTED_SECONDS` if mounted."""
    event: asyncio.Event | None = request.app.state.stopping
    if event is None:
        event = asyncio.Event()
        asyncio.get_running_loop().call_later(MOUNTED_SECONDS, event.set)
    return event


async def stream_response(
    messages: AsyncIterator[Message],
    operation: str,
    stopping: asyncio.Event,
    seconds: float | None,
    *,
    pack: Pack | None = None,
    timeout_event: str = "end",
) -> StreamingResponse:
    """Return a streaming response that sends ``messages``.

    An error before the first message and within `FIRST_EVENT_SECONDS` is raised, so that it becomes an HTTP status.
    Later errors are sent as events. After ``seconds``, the stream ends with ``timeout_event``. When
    ``stopping`` is set, it ends with an error, and the client can resume it on another node.

    ``operation`` describes the request, for the log. ``pack`` encodes the bodies in place of JSON.
    """
    first = asyncio.ensure_future(anext(messages, None))
    await asyncio.wait({first}, timeout=FIRST_EVENT_SECONDS)
    if first.done():
        first.result()  # Raises the stream's error.
    body = _stream_body(messages, first, operation, stopping, seconds, pack, timeout_event)
    return StreamingResponse(body, 200, _HEADERS, "text/event-stream")


async def _stream_body(
    messages: AsyncIterator[Message],
    next_message: asyncio.Future[Message | None],
    operation: str,
    stopping: asyncio.Event,
    seconds: float | None,
    pack: Pack | None,
    timeout_event: str,
) -> AsyncIterator[bytes]:
    """Yield the encoded events and keep-alive comments. ``next_message`` is the read already in progress."""
    loop = asyncio.get_running_loop()
    deadline = math.inf if seconds is None else loop.time() + seconds
    stop = asyncio.ensure_future(stopping.wait())
    try:
        while True:
            while not next_message.done():
                timeout = min(KEEP_ALIVE_SECONDS, deadline - loop.time())
                if timeout <= 0:
                    yield Message(timeout_event, {"reason": "timeout"}).encode()
                    return
                awaited: set[asyncio.Future[Any]] = {next_message, stop}
                await asyncio.wait(awaited, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
                if stop.done():
                    yield _INTERRUPTED
                    return
                if not next_message.done() and loop.time() < deadline:
                    yield b": waiting\n\n"
            message = next_message.result()
            if message is None:
                yield _END
                return
            yield message.encode(pack)
            next_message = asyncio.ensure_future(anext(messages, None))
    except Exception as error:
        # `problem_of` gives the error's code and message, and masks an unexpected one.
        yield Message("error", problem_of(error, operation)).encode(pack)
    finally:
        stop.cancel()
        next_message.cancel()
        # Wait until the stream has cleaned up. Nobody is left to get its error.
        with suppress(Exception, asyncio.CancelledError):
            await next_message


_END: Final = Message("end", {}).encode()
_INTERRUPTED: Final = Message(
    "error",
    {
        "code": NodeStopped.code,
        "message": "the stream was closed before the run ended; reconnect to continue",
    },
).encode()
