"""Convert exceptions to HTTP responses: a status and ``{"error": {"code", "message", ...}}``.

An exception that is not a `RaftoralError` is logged and reported as ``internal``, so callers never see a
traceback or an internal message.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any, Final

from starlette.responses import Response

from raftoral import errors
from raftoral.codec import MEDIA_TYPE, pack_message
from raftoral.convert import to_json, to_plain
from raftoral.system.loggers import OwnLogger

if TYPE_CHECKING:
    from collections.abc import Mapping

log = OwnLogger("raftoral.api")

_STATUS: Final[tuple[tuple[type[errors.RaftoralError], int], ...]] = (
    (errors.Unauthenticated, 401),
    (errors.Forbidden, 403),
    (errors.UnknownDefinition, 404),
    (errors.UnknownRun, 404),
    (errors.UnknownQuery, 404),
    (errors.UnknownCallback, 404),
    (errors.UnknownSchedule, 404),
    (errors.UnknownNode, 404),
    (errors.ResultExpired, 410),
    (errors.SessionEnded, 410),
    (errors.RunConflict, 409),
    (errors.RunEnded, 409),
    (errors.Unanswered, 409),
    (errors.RunParked, 409),
    (errors.CallbackOver, 409),
    (errors.ScheduleConflict, 409),
    (errors.DefinitionRefused, 409),
    (errors.LimitExceeded, 413),
    (errors.UsageError, 400),
    (errors.QueryFailed, 422),
    (errors.UpdateRefused, 422),
    (errors.Unavailable, 503),
    (errors.PeerError, 502),
    (errors.RaftoralError, 500),
)
"""The first matching class determines the status."""


def status_of(error: errors.RaftoralError) -> int:
    """Return the HTTP status of an error."""
    # After a `UsageError` that is marked `temporary`, as for a full mailbox, the same request may succeed later.
    if error.temporary and isinstance(error, errors.UsageError):
        return 429
    return next(status for kind, status in _STATUS if isinstance(error, kind))


def rejection_response(
    status: int, code: str, message: str, headers: Mapping[str, str] | None = None
) -> Response:
    """Return the response to a request that is rejected before any handler runs."""
    return _problem_response(status, {"code": code, "message": message}, headers)


def error_response(error: Exception, operation: str, *, exact: bool = False) -> Response:
    """Return the response for an error that a handler raised. ``operation`` describes the request, for the log.

    With ``exact``, error details are encoded with `raftoral.codec`, which preserves their types.
    """
    status = status_of(error) if isinstance(error, errors.RaftoralError) else 500
    return _problem_response(status, problem_of(error, operation), exact=exact)


def _problem_response(
    status: int,
    problem: dict[str, Any],
    headers: Mapping[str, str] | None = None,
    *,
    exact: bool = False,
) -> Response:
    """Build an error response whose body is ``{"error": problem}``."""
    if status in (429, 503):
        headers = {"retry-after": "1"}
    if status == 401:
        headers = {"www-authenticate": "Bearer"}
    if exact and problem.get("details"):
        body = pack_message(to_plain({"error": problem}), sys.maxsize)
        return Response(body, status, headers, MEDIA_TYPE)
    return Response(to_json({"error": problem}), status, headers, "application/json")


def problem_of(error: Exception, operation: str) -> dict[str, Any]:
    """Return the fields of an error for the response body. Unexpected errors are logged and masked."""
    if isinstance(error, errors.RaftoralError):
        return errors.to_fields(error)
    log.error("%s failed unexpectedly", operation, exc_info=error)
    message = "an unexpected error occurred on the node; its log has the details"
    return {"code": "internal", "message": message}
