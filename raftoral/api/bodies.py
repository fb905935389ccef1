"""Read and decode request bodies, which are JSON or in the binary format of `raftoral.codec`.

Parsing takes far more memory than the bytes do, so a few large requests could exhaust a node. Up to 1 MiB is read at
once. A larger body first waits until only a few others are in memory, and its items are counted before it is parsed.
The caller supplies that wait as the function ``admit``.
"""

from __future__ import annotations

import asyncio
import re
from typing import TYPE_CHECKING, Any, Final

from raftoral.api.guard import BODY_BYTES_MAX, SMALL_BODY_BYTES_MAX, too_large_message
from raftoral.codec import MEDIA_TYPE, check_items, unpack_message
from raftoral.convert import from_json
from raftoral.errors import CorruptionError, InvalidInput, LimitExceeded, Unavailable
from raftoral.values.limits import ARGUMENT_ITEMS_MAX, FLOATS_PER_ITEM, LARGE_ITEMS_MAX

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from starlette.requests import Request

WAITING_MAX: Final = 128
"""How many large bodies of one operation may wait, each with 1 MiB read."""
READ_TIMEOUT_S: Final = 60.0
"""How long a large body may take to arrive, since others wait for it to finish."""

_STRING: Final = re.compile(rb'"(?:[^"\\]++|\\.)*+"?', re.DOTALL)
"""A JSON string. The closing quote is optional, so that an unterminated one is scanned only once."""
_JSON_ITEMS_MAX: Final = LARGE_ITEMS_MAX * (FLOATS_PER_ITEM + 2)
"""The most commas and opening brackets that a JSON body may have.

A value may have `LARGE_ITEMS_MAX` items, but `FLOATS_PER_ITEM` floats in a list count as one. So a valid value can have
that many times more commas. This rough bound leaves some room above that.
"""


def is_exact(request: Request, header: str) -> bool:
    """Return whether ``header`` names the binary format of `raftoral.codec`, which Raftoral's clients use."""
    return request.headers.get(header) == MEDIA_TYPE


async def read_body(
    request: Request, admit: Callable[[], Awaitable[None]] | None = None
) -> dict[str, Any]:
    """Read and decode a body, which must be an object. Raises `LimitExceeded` before parsing one that is too large.

    A body may exceed 1 MiB only with ``admit``, which is awaited before more of it is read.
    """
    data = await _read(request, admit)
    is_binary = is_exact(request, "content-type")
    if len(data) > SMALL_BODY_BYTES_MAX and is_binary:
        # Count the items without decoding them, and raise if there are more than the arguments of a call may have.
        check_items(data, are_arguments=True)
    try:
        body = unpack_message(data) if is_binary else from_json(check_json_items(data))
    except CorruptionError as error:
        raise InvalidInput(str(error)) from None
    if not isinstance(body, dict):
        raise InvalidInput("the body must be a JSON object")
    return body


async def _read(request: Request, admit: Callable[[], Awaitable[None]] | None) -> bytes:
    """Return the bytes of a body. Once it exceeds 1 MiB, await ``admit``, raise the limit, and start the timeout."""
    data, limit = bytearray(), SMALL_BODY_BYTES_MAX
    try:
        async with asyncio.timeout(None) as timeout:
            async for chunk in request.stream():
                data += chunk
                # The body has just turned out to be large. The raised limit keeps this from happening twice.
                if len(data) > limit and limit < BODY_BYTES_MAX and admit is not None:
                    await admit()
                    limit = BODY_BYTES_MAX
                    timeout.reschedule(asyncio.get_running_loop().time() + READ_TIMEOUT_S)
                if len(data) > limit:
                    raise LimitExceeded(too_large_message(limit))
    except TimeoutError:
        raise Unavailable(
            f"the body did not arrive within {READ_TIMEOUT_S:g} s; try again"
        ) from None
    return bytes(data)


def check_json_items(data: bytes) -> bytes:
    """Return JSON, or raise `LimitExceeded` if it has far more items than a value. Parsing those takes much memory."""

    def has_too_many(text: bytes) -> bool:
        return sum(map(text.count, (b",", b"[", b"{"))) > _JSON_ITEMS_MAX

    if len(data) > SMALL_BODY_BYTES_MAX and has_too_many(data):
        # The first count has included the commas and brackets inside strings. So remove the strings, and count again.
        # The arguments of a call may have `ARGUMENT_ITEMS_MAX` items, each with two strings: a key and a value. `subn`
        # stops after that many, and a body that reaches the number is refused.
        outside_strings, strings = _STRING.subn(b"", data, count=2 * ARGUMENT_ITEMS_MAX)
        if strings == 2 * ARGUMENT_ITEMS_MAX or has_too_many(outside_strings):
            raise LimitExceeded(
                f"the body takes {len(data):,} bytes and has more than {LARGE_ITEMS_MAX:,} items, the limit of a "
                "large value. Split the value, or pass it as JSON text"
            )
    return data
