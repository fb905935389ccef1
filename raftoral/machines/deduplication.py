"""Deduplicate user requests by id, so that each takes effect once however late a duplicate arrives.

Setting a state, such as paused or resumed, is idempotent only until the next change: a late duplicate would
restore the old state. So each request carries an id chosen by the caller, and its result is stored with the
object that it changed. A duplicate gets the stored result and changes nothing.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import TYPE_CHECKING, Final

from raftoral.codec import pack_record, unpack_record
from raftoral.errors import UsageError
from raftoral.machines.context import Refused

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.machines.base import Result
    from raftoral.machines.context import CommandContext

REQUESTS_KEPT: Final = 64
"""How many results are kept per run or schedule. A duplicate of an older request counts as new."""

REQUEST_LENGTH_MAX: Final = 200


def check_request(request: str) -> str:
    """Return ``request``, or raise `UsageError` if it is too long. An empty string means no id."""
    if len(request) > REQUEST_LENGTH_MAX:
        raise UsageError(f"the id of a request has at most {REQUEST_LENGTH_MAX} characters")
    return request


def once(context: CommandContext, key: bytes, request: str, change: Callable[[], Result]) -> Result:
    """Call ``change`` and return its result, or return the stored result if ``request`` was seen before.

    Results are stored under ``key``. Refusals are stored too, so that the duplicate of a refused request cannot
    succeed later. Without an id, as in old logs, ``change`` is called every time.
    """
    if not check_request(request):
        return change()
    digest = blake2b(request.encode(), digest_size=16).digest()
    stored = context.txn.get(key)
    results = [] if stored is None else unpack_record(stored)
    for seen_digest, seen_result in results:
        if seen_digest == digest:
            earlier: Result = seen_result
            return earlier
    try:
        result = change()
    except Refused as refused:  # Raised before anything is changed.
        result = ["refused", refused.kind, str(refused)]
    context.txn.put(key, pack_record([*results, [digest, result]][-REQUESTS_KEPT:]))
    return result
