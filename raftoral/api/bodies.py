"""Read and decode request bodies, which are JSON or in the binary format of `raftoral.codec`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftoral.api.guard import BODY_BYTES_MAX, too_large_message
from raftoral.codec import MEDIA_TYPE, unpack_message
from raftoral.convert import from_json
from raftoral.errors import CorruptionError, InvalidInput, LimitExceeded

if TYPE_CHECKING:
    from starlette.requests import Request


def is_exact(request: Request, header: str) -> bool:
    """Return whether ``header`` names the binary format of `raftoral.codec`, which Raftoral's clients use."""
    return request.headers.get(header) == MEDIA_TYPE


async def read_body(request: Request) -> dict[str, Any]:
    """Read and decode a body, which must be an object. Raises `LimitExceeded` above 1 MiB, before parsing."""
    data = bytearray()
    async for chunk in request.stream():
        data += chunk
        if len(data) > BODY_BYTES_MAX:
            raise LimitExceeded(too_large_message())
    try:
        body = (unpack_message if is_exact(request, "content-type") else from_json)(bytes(data))
    except CorruptionError as error:
        raise InvalidInput(str(error)) from None
    if not isinstance(body, dict):
        raise InvalidInput("the body must be a JSON object")
    return body
