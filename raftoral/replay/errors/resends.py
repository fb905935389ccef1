"""Finds out whether a client library has sent an earlier request before the one that failed.

An activity creates an order through an SDK. The response is lost, the SDK resends the request by itself, and the server
answers "already exists". The error looks like a clear refusal, although the first request has done the work. A redirect
can mislead in the same way.

So there is a function for each library, which looks for an earlier request and returns a `Resend`. It gets the error
and the ``frames`` of its traceback, since some libraries keep the evidence only in their local variables. The table in
`raftoral.replay.errors.client_errors` says which function belongs to which library.
"""

from __future__ import annotations

from contextlib import suppress
from enum import IntEnum
from operator import attrgetter
from traceback import walk_tb
from typing import TYPE_CHECKING, Any, Final

from raftoral.replay.errors.frames import module_of

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence
    from types import FrameType


class Resend(IntEnum):
    """Whether an earlier request, which may have done the work, has preceded the one that failed."""

    # A higher value means more doubt, so `max` combines several pieces of evidence.
    NONE = 0
    POSSIBLE = 1
    """The library does not say. Libraries resend during outages, so a temporary refusal may be that of a resend."""
    RECORDED = 2
    """The library has resent the request. A refusal such as "already exists" may then be caused by the first one."""
    REDIRECTED = 3
    """The server has redirected the request, as from ``POST /orders`` to ``GET /orders/7``. If that GET fails with 404,
    the order may still have been created."""


def unrecorded_resend(_error: Any, _frames: Sequence[FrameType]) -> Resend:
    """Answer for a library that may resend a request without a trace."""
    return Resend.POSSIBLE


def never_resends(_error: Any, _frames: Sequence[FrameType]) -> Resend:
    """Answer for a library that resends nothing."""
    return Resend.NONE


def _recorded_if(has_resent: object) -> Resend:
    return Resend.RECORDED if has_resent else Resend.NONE


def name_of(frame: FrameType) -> str:
    """Return a frame's function with its module, such as ``requests.models.json``."""
    return f"{module_of(frame)}.{frame.f_code.co_name}"


_SAFE_METHODS: Final = ("GET", "HEAD", "OPTIONS")
_REDIRECTS_AFTER_WORK: Final = (301, 302, 303)
"""With these, a server may point to the result of a request that it has carried out."""


def _resend_after(responses: Iterable[tuple[str, int]]) -> Resend:
    """Return what the earlier responses of one call say about a resend. Each is (request's method, response's status).

    After ``("POST", 303)``, the POST may have been carried out. After ``("POST", 307)``, or a 401 that asks for
    credentials, the client has sent the POST again, and we cannot tell whether the first one did any work.
    """
    # A safe method does no work, so it does not matter how often that was sent.
    statuses = {status for method, status in responses if method.upper() not in _SAFE_METHODS}
    if not statuses.isdisjoint(_REDIRECTS_AFTER_WORK):
        return Resend.REDIRECTED
    return Resend.POSSIBLE if statuses else Resend.NONE


def _locals_of(frames: Sequence[FrameType], *functions: str) -> list[Mapping[str, Any]]:
    """Return the local variables of each frame that runs one of these ``functions``."""
    return [each.f_locals for each in frames if name_of(each) in functions]


def redirects_of(error: Any, finding: str | int, frames: Sequence[FrameType]) -> Resend:
    """Judge the redirects that any library's error shows: its own status, and those that led to its response.

    ``finding`` is the error's HTTP status, or a word if it has none. A request whose method is not known may have been
    an unsafe one.
    """
    responses = []
    # The error itself reports a redirect that the client has not followed.
    if finding in _REDIRECTS_AFTER_WORK:
        method = _method_of(error, frames) or _method_of_causes(error, finding)
        responses.append((method, int(finding)))
    # httpx and requests list the redirects that they have followed in `response.history`. Other errors lack it.
    with suppress(Exception):
        responses += [(each.request.method, each.status_code) for each in error.response.history]
    return _resend_after(responses)


def _method_of(error: Any, frames: Sequence[FrameType]) -> str:
    """Return the method of the request that has failed, or an empty string."""
    # httpx and requests have the first attribute, and aiohttp the second. The errors of urllib and botocore have
    # neither, so their frames are searched.
    for name in ("response.request.method", "request_info.method"):
        with suppress(Exception):  # The attribute is missing, or its property raises.
            return str(attrgetter(name)(error))
    for each in _locals_of(frames, "urllib.request.http_response"):
        return str(each["request"].get_method())
    for each in _locals_of(frames, "botocore.client._make_api_call"):
        return str(each.get("request_dict", {}).get("method", ""))
    return ""


def _method_of_causes(error: BaseException, status: str | int) -> str:
    """Return the HTTP method that the chain of ``__cause__`` shows for a response with this ``status``, or "".

    Suppose that an SDK does ``raise ApiError(302) from http_error``. Only ``http_error`` knows the method. If its
    status is not 302, it may belong to an earlier request, so it is not used. For that reason too, ``__context__`` is
    not followed.
    """
    seen = set[int]()
    while (cause := error.__cause__) is not None and id(cause) not in seen:
        seen.add(id(cause))
        error = cause
        method = _method_of(cause, [frame for frame, _ in walk_tb(cause.__traceback__)])
        if not method:
            continue
        for name in ("response.status_code", "status"):
            with suppress(Exception):  # The attribute is missing, or its property raises.
                return method if attrgetter(name)(cause) == status else ""
    return ""


def httpx_resend(_error: Any, frames: Sequence[FrameType]) -> Resend:
    """Judge the redirects that httpx has followed, which it keeps in the local variable ``history``."""
    senders = (each for each in frames if each.f_code.co_name == "_send_handling_redirects")
    histories = [each.f_locals.get("history") for each in senders]
    return _resend_after(
        (each.request.method, each.status_code) for history in histories for each in history or ()
    )


def aiohttp_resend(error: Any, frames: Sequence[FrameType]) -> Resend:
    """Besides redirects, aiohttp repeats a PUT or a DELETE after a broken connection."""
    calls = _locals_of(frames, "aiohttp.client._request")
    histories = [getattr(error, "history", None), *(each.get("history") for each in calls)]
    redirects = ((each.method, each.status) for history in histories for each in history or ())
    # aiohttp clears `retry_persistent_connection` when it uses its one repetition.
    may_have_repeated = any(
        each.get("method") in ("PUT", "DELETE") and not each.get("retry_persistent_connection")
        for each in calls
    )
    return max(_resend_after(redirects), Resend.POSSIBLE if may_have_repeated else Resend.NONE)


def requests_resend(error: Any, frames: Sequence[FrameType]) -> Resend:
    """Besides redirects, requests may have got its response from the resend of a ``Retry`` adapter.

    ``hist`` is the local variable in which requests collects the responses that have redirected it.
    """
    calls = _locals_of(frames, "requests.sessions.resolve_redirects")
    responses = [response for each in calls for response in each["hist"]]
    retries = ()
    with suppress(AttributeError):  # It has no response, or one that was not received.
        retries = error.response.raw.retries.history
    redirects = ((each.request.method, each.status_code) for each in responses)
    return max(_resend_after(redirects), _resend_of_retries(retries))


def urllib3_resend(_error: Any, frames: Sequence[FrameType]) -> Resend:
    """For a retry or a redirect, ``urlopen`` calls itself with a ``Retry`` that has the history."""
    calls = _locals_of(frames, "urllib3.connectionpool.urlopen")
    histories = (getattr(each.get("retries"), "history", ()) for each in calls)
    return _resend_of_retries([entry for history in histories for entry in history])


def _resend_of_retries(history: Sequence[Any]) -> Resend:
    """Judge the history of urllib3's ``Retry``."""
    redirects = ((each.method, each.status) for each in history if each.redirect_location)
    has_retried = any(
        not each.redirect_location and each.method not in _SAFE_METHODS for each in history
    )
    return max(_resend_after(redirects), _recorded_if(has_retried))


def urllib_resend(_error: Any, frames: Sequence[FrameType]) -> Resend:
    """Judge the redirects that urllib has followed. Each one has left a frame of ``http_error_302``."""
    calls = _locals_of(frames, "urllib.request.http_error_302")
    return _resend_after((each["req"].get_method(), each["code"]) for each in calls)


def tenacity_resend(_error: Any, frames: Sequence[FrameType]) -> Resend:
    """Read the number of the attempt from tenacity's frames. If it is not there, a resend is possible."""
    own = (each.f_locals for each in frames if name_of(each).startswith("tenacity"))
    attempts = [each["retry_state"].attempt_number for each in own if "retry_state" in each]
    return _recorded_if(max(attempts) > 1) if attempts else Resend.POSSIBLE


def backoff_resend(_error: Any, frames: Sequence[FrameType]) -> Resend:
    """A count above 1 in backoff's frames proves a resend. Otherwise one is still possible."""
    calls = _locals_of(frames, "backoff._sync.retry", "backoff._async.retry")
    has_retried = any(each.get("tries", 1) > 1 for each in calls)
    return Resend.RECORDED if has_retried else Resend.POSSIBLE


def aws_resend(error: Any, _frames: Sequence[FrameType]) -> Resend:
    """Only a response has the count of resends."""
    with suppress(AttributeError, KeyError, TypeError):
        return _recorded_if(error.response["ResponseMetadata"]["RetryAttempts"])
    return Resend.POSSIBLE


def model_api_resend(error: Any, _frames: Sequence[FrameType]) -> Resend:
    """The SDKs of OpenAI and Anthropic count their resends in a header."""
    with suppress(AttributeError, KeyError, RuntimeError):
        return _recorded_if(error.request.headers["x-stainless-retry-count"] != "0")
    return Resend.POSSIBLE
