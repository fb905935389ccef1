"""An error of the library as an HTTP answer: a status and ``{"error": {"code", "message"}}``.

Any other exception is logged here and answered as ``internal``: a caller never sees a traceback,
and never a message that was not written for callers.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Any, Final

from starlette.responses import Response

from raftoral import errors
from raftoral.convert import to_json

if TYPE_CHECKING:
    from collections.abc import Mapping

log = logging.getLogger("raftoral.api")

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
    (errors.RunConflict, 409),
    (errors.RunEnded, 409),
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
"""The first class that fits decides."""


def status_of(error: errors.RaftoralError) -> int:
    """Return the HTTP status of an error."""
    return next(status for kind, status in _STATUS if isinstance(error, kind))


def refusal(
    status: int,
    code: str,
    message: str,
    headers: Mapping[str, str] | None = None,
    **more: object,
) -> Response:
    """Return the answer of every failed request."""
    body = to_json({"error": {"code": code, "message": message, **more}})
    if status == 503:
        headers = {"retry-after": "1"}
    if status == 401:
        headers = {"www-authenticate": "Bearer"}
    return Response(body, status, headers, "application/json")


def answer_for(error: Exception, doing: str) -> Response:
    """Return the answer for an error that a handler raised while ``doing`` something."""
    problem = problem_of(error, doing)
    status = status_of(error) if isinstance(error, errors.RaftoralError) else 500
    return refusal(status, **problem)


def problem_of(error: Exception, doing: str) -> dict[str, Any]:
    """Return code and message of an error for callers; an unexpected error is logged here."""
    if isinstance(error, errors.WorkflowFailed):
        return {"code": error.code, "message": str(error), "details": error.details}
    if isinstance(error, errors.RaftoralError):
        return {"code": error.code, "message": str(error)}
    log.error("%s failed unexpectedly", doing, exc_info=error)
    message = "an unexpected error happened on the node; its log has the details"
    return {"code": "internal", "message": message}
