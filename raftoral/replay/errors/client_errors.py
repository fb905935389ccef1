"""What is known about the errors of client libraries, in one table: `CLIENTS`.

An activity posts a payment with httpx. After ``ConnectError``, the request was never sent. After ``ReadTimeout``, the
card may have been charged. Only knowledge of the library tells these apart, so each `Client` has *rows*, which map the
names of its exception classes to a *finding*, such as `UNREACHED` or `UNKNOWN`.

Even a clear refusal can mislead. An SDK may lose a response, resend the request by itself, and report only that the
second one failed. So a `Client` also has a function that looks for an earlier request
(`raftoral.replay.errors.resends`).

Two results are derived from the table. The *outcome* says whether the attempt may have taken effect, and is stored with
the failure. The *kind* is finer, and decides whether the step is retried, fails, or waits for an operator. For example,
the outcome of a database's deadlock is a plain failure, and only its kind says that the refusal is temporary.

A finding also says what an error proves about *earlier* attempts. Suppose that attempt 1 has timed out, and may have
charged the card. If attempt 2 cannot connect (`UNREACHED`) or gets HTTP 409 (`INCONCLUSIVE`), that doubt remains.

Libraries are recognized by package and class name, without importing them. `raftoral.replay.errors.outcomes` reads the
table for the outcome, and `raftoral.replay.errors.error_kinds` for the kind. To add a library, give it a `Client` with
``kind_rows``, and a test against the real library in tests/replay/test_clients.py.
"""

from __future__ import annotations

import errno
import re
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias

from raftoral.replay.errors.resends import (
    Resend,
    aiohttp_resend,
    aws_resend,
    backoff_resend,
    httpx_resend,
    model_api_resend,
    never_resends,
    requests_resend,
    tenacity_resend,
    unrecorded_resend,
    urllib3_resend,
    urllib_resend,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from types import FrameType


UNKNOWN: Final = "unknown"
"""The request may have been carried out: its response was lost or late."""

UNREACHED: Final = "unreached"
"""The request was never processed, so the error says nothing about earlier attempts."""

INCONCLUSIVE: Final = "inconclusive"
"""The response says nothing about earlier attempts, and the service may repeat it forever."""

INDETERMINATE: Final = "indeterminate"
"""Like `INCONCLUSIVE`, but this attempt may have taken effect too."""

FAILED: Final = "failed"
"""The attempt did not take effect."""

UNEXPLAINED: Final = "unexplained"
"""The attempt may have taken effect, and another one would fail in the same way. Only `Client.kind_rows` have it."""

Finding: TypeAlias = str | int
"""A constant from above, or an HTTP status. A row that returns "" does not apply, and the row of the exception's base
class is tried next."""

Rows: TypeAlias = "Mapping[str, Finding | Callable[[Any], Finding]]"
"""The finding for each exception class, by its name, or a function that derives the finding from the exception."""

_NO_ROWS: Final[Rows] = {}


class Client(NamedTuple):
    """The rows of one library."""

    rows: Rows = _NO_ROWS
    """The rows that decide the outcome, and also the kind unless ``kind_rows`` do."""
    kind_rows: Rows = _NO_ROWS
    """The rows that decide only the kind. Changing them changes no outcome, which workflow code can read."""
    resend: Callable[[Any, Sequence[FrameType]], Resend] = unrecorded_resend
    """Whether an earlier request has preceded an error that has passed through these frames."""
    readers: tuple[str, ...] = ()
    """The library's functions that read a response, such as ``requests.models.json``. An error inside one of them
    comes after the request was sent."""


def status_finding(status: object) -> Finding:
    """Return an HTTP status, or `FAILED` if it is none."""
    return status if isinstance(status, int) and status else FAILED


def _rows(unknown: str = "", unreached: str = "", **others: Callable[[Any], Finding]) -> Rows:
    """Build the rows of a library.

    ``unknown`` and ``unreached`` list the class names with that finding, separated by spaces. Each other keyword is a
    class name, with the function that derives its finding from the exception.
    """
    listed = dict.fromkeys(unknown.split(), UNKNOWN) | dict.fromkeys(unreached.split(), UNREACHED)
    return {**listed, **others}


def _message_rule(connecting: str) -> Callable[[Any], str]:
    """Return a classifier that gives `UNREACHED` if the message matches the regex ``connecting``, else `UNKNOWN`."""
    return lambda error: UNREACHED if re.search(connecting, str(error), re.IGNORECASE) else UNKNOWN


# ------------------------------------------------------------------ HTTP clients
def _classify_response(error: Any) -> Finding:
    return status_finding(getattr(error.response, "status_code", None))


def _classify_os_error(error: OSError) -> str:
    """Recognize a connection that could not be made. The text is that of asyncio's error for this."""
    no_route = (errno.ENETUNREACH, errno.EHOSTUNREACH, errno.ENETDOWN, errno.EADDRNOTAVAIL)
    return UNREACHED if error.errno in no_route or "Connect call failed" in str(error) else ""


def _last_retried_status(error: Any) -> Finding:
    """Return the status after which urllib3's ``Retry`` gave up. Only the message has it."""
    found = re.search(r"too many (\d+) error responses", str(error))
    return int(found[1]) if found else ""


# ------------------------------------------------------------------ SDKs
_AWS_THROTTLING: Final = re.compile(
    "Throttl|ThroughputExceeded|TooManyRequests|(Request|Bandwidth)LimitExceeded"
)


def _classify_aws(error: Any) -> Finding:
    """Classify a response of AWS, whose services report throttling with various statuses."""
    is_throttled = _AWS_THROTTLING.search(str(error.response.get("Error", {}).get("Code")))
    return status_finding(
        429 if is_throttled else error.response["ResponseMetadata"]["HTTPStatusCode"]
    )


def _classify_stripe(error: Any) -> Finding:
    """Classify an error of Stripe's SDK, which resends a request after a lost response and reports only the last."""
    # Suppose that the first request has charged the card, and its response was lost. A 409 or a 500 for the resend then
    # does not show that nothing was charged.
    return INDETERMINATE if error.http_status in (409, 500) else status_finding(error.http_status)


def _stripe_unreadable(error: Any) -> str:
    """Stripe's SDK reports a success that it cannot read as an error with the success's status."""
    return UNKNOWN if error.http_status in range(200, 300) else ""


def _model_stream_error(error: Any) -> str:
    """Classify an error in the streamed response of a language model. It comes after the HTTP status 200."""
    if getattr(error, "status_code", 200) != 200 or not isinstance(error.body, dict):
        return ""
    kind = error.body.get("error", error.body).get("type")
    return UNKNOWN if kind in ("api_error", "overloaded_error", "server_error") else ""


# ------------------------------------------------------------------ gRPC
_GRPC_STATUSES: Final = {
    **dict.fromkeys(("FAILED_PRECONDITION", "INVALID_ARGUMENT", "OUT_OF_RANGE"), 400),
    "UNAUTHENTICATED": 401,
    "PERMISSION_DENIED": 403,
    "NOT_FOUND": 404,
    "UNIMPLEMENTED": 405,
    "RESOURCE_EXHAUSTED": 429,
    **dict.fromkeys(("DATA_LOSS", "INTERNAL", "UNKNOWN"), 500),
}
"""The HTTP status that means the same as each code, for the kind."""


def _classify_grpc(error: Any) -> str:
    """Return the finding for the outcome of a gRPC call. ``RST_STREAM`` means that its HTTP/2 stream was reset."""
    code, details = error.code().name, error.details() or ""
    # Even `UNAVAILABLE` does not prove that the request was never sent. A server can pass on the status and the text of
    # its own failure to connect, after it has done some of the work.
    if code in ("UNAVAILABLE", "DEADLINE_EXCEEDED", "CANCELLED") or "RST_STREAM" in details:
        return UNKNOWN
    # These are like HTTP 409 and 500. `ALREADY_EXISTS`, for example, may be the answer to repeating work that an
    # earlier attempt has done.
    if code in ("ABORTED", "ALREADY_EXISTS", "INTERNAL", "UNKNOWN"):
        return INCONCLUSIVE
    return UNREACHED if code == "RESOURCE_EXHAUSTED" else FAILED


def _grpc_status(error: Any) -> Finding:
    """Return the finding for the kind of a gRPC error: usually the HTTP status that matches its code.

    ``RESOURCE_EXHAUSTED`` usually means "try later". But gRPC also uses it for a message that is too large, so the text
    is checked first.
    """
    details = error.details() or ""
    if re.search("(CLIENT: Sent|SERVER: Received) message larger", details):
        # A request was too large, and would be so again. It need not be ours: the server may have done some of the
        # work, and then passed on the error of a request of its own.
        return UNEXPLAINED
    if re.search("RST_STREAM|message larger than max|metadata size exceeds", details):
        return UNKNOWN
    return _GRPC_STATUSES.get(error.code().name, "")


# ------------------------------------------------------------------ databases and mail
def _sqlstate(error: Any) -> str | None:
    """Return PostgreSQL's error code, which psycopg2 calls ``pgcode``."""
    return getattr(error, "sqlstate", None) or getattr(error, "pgcode", None)


def _classify_postgres(error: Any) -> str:
    """Classify a PostgreSQL error by its SQLSTATE code, or by its message if it has none."""
    state = _sqlstate(error)
    if state is None:
        return _message_rule(
            "connection failed|connection is (bad|closed)|connection to server (at|on)|could not connect"
            "|could not translate|failed to resolve"
        )(error)
    # The connection could not be made or was rejected, there are too many, or the server cannot accept one yet.
    if state in ("08001", "08004", "53300", "57P03"):
        return UNREACHED
    # Any other connection error, an unknown completion of the statement, or a shutdown or crash of the server.
    return UNKNOWN if state.startswith("08") or state in ("40003", "57P01", "57P02") else FAILED


def _postgres_conflict(error: Any) -> str:
    """The server rolls back after a serialization failure, a deadlock, or a lock that is not available."""
    return UNREACHED if _sqlstate(error) in ("40001", "40P01", "55P03") else ""


def _classify_mysql(error: Any) -> str:
    """Classify a MySQL client error by number: 2006 and 2013 are lost connections, the others failed connects."""
    number = error.args[0]
    if number in (2006, 2013):
        return UNKNOWN
    return UNREACHED if number in (2002, 2003, 2005) else ""


def _mysql_conflict(error: Any) -> str:
    """The server refuses with too many connections, a lock's timeout, or a deadlock."""
    return UNREACHED if error.args[0] in (1040, 1205, 1213) else ""


def _sqlite_conflict(error: Any) -> str:
    return UNREACHED if getattr(error, "sqlite_errorname", "").startswith("SQLITE_BUSY") else ""


def _redis_refusal(error: Any) -> str:
    """Return `UNREACHED` if Redis refuses a command for now, unless in a pipeline, whose other commands have run."""
    is_refusal = str(error).startswith(("BUSY ", "CLUSTERDOWN ", "TRYAGAIN ")) or any(
        kind.__name__ in ("ClusterDownError", "ReadOnlyError", "TryAgainError")
        for kind in type(error).__mro__
    )
    return UNREACHED if is_refusal and "of pipeline caused error" not in str(error) else ""


def _classify_smtp(error: Any) -> str:
    """Classify a reply to a mail. After 4xx the server has not accepted the mail, and may do so later."""
    # If the recipients were refused, the error has a code for each of them.
    codes = [code for code, _ in getattr(error, "recipients", {}).values()] or [error.smtp_code]
    return UNREACHED if all(400 <= code < 500 for code in codes) else ""


def _classify_smtp_data(error: Any) -> str:
    """Like `_classify_smtp`, but the code -1 means that the reply to the mail's text was unreadable."""
    return UNKNOWN if error.smtp_code == -1 else _classify_smtp(error)


# ------------------------------------------------------------------ the table
_HTTPX: Final = Client(
    _rows(
        unknown="TimeoutException NetworkError RemoteProtocolError DecodingError",
        unreached="ConnectError ConnectTimeout PoolTimeout ProxyError",
        HTTPStatusError=_classify_response,
    ),
    resend=httpx_resend,
    readers=("httpx._models.json", "httpx2._models.json"),
)
_MODEL_API: Final = Client(
    # For the SDKs of OpenAI and Anthropic. `APITimeoutError` alone does not show whether a connection was made.
    # `FAILED` leaves that to the error of httpx that has caused it.
    _rows(APIStatusError=_classify_response, APITimeoutError=lambda _: FAILED),
    kind_rows=_rows(APIError=_model_stream_error),
    resend=model_api_resend,
    readers=tuple(
        f"{package}._response.{function}"
        for package in ("anthropic", "openai")
        for function in ("_parse", "json")
    ),
)
_MYSQL: Final = Client(
    _rows(OperationalError=_classify_mysql),
    kind_rows=_rows(OperationalError=_mysql_conflict),
    resend=never_resends,
)
_REDIS: Final = _rows(
    unreached="AuthenticationError BusyLoadingError MaxConnectionsError",
    ConnectionError=_message_rule("connecting to|No connection available"),
    TimeoutError=_message_rule("connecting to"),
)
_PASSES_THROUGH: Final = Client(resend=never_resends)
"""For a library whose frames may be in a traceback, but which sends no request again by itself."""

CLIENTS: Final[Mapping[str, Client]] = {
    # The standard library. Its modules without a row resend nothing.
    "builtins": Client(
        _rows(
            unknown="TimeoutError BrokenPipeError ConnectionAbortedError ConnectionResetError",
            unreached="ConnectionRefusedError",
            # This row is for the class itself, and not for a subclass that a library has defined.
            ConnectionError=lambda error: UNREACHED if type(error) is ConnectionError else "",
            OSError=_classify_os_error,
        ),
        resend=never_resends,
    ),
    "asyncio": Client(_rows(unknown="IncompleteReadError"), resend=never_resends),
    "concurrent": Client(_rows(unknown="BrokenProcessPool"), resend=never_resends),
    "http": Client(
        _rows(unknown="BadStatusLine IncompleteRead"),
        resend=never_resends,
        readers=("http.client.getresponse",),
    ),
    "imaplib": Client(_rows(unknown="abort"), resend=never_resends),
    "smtplib": Client(
        _rows(unknown="SMTPServerDisconnected", unreached="SMTPConnectError"),
        # These classes are listed one by one. Their common base is also raised for a reply to QUIT, when the mail has
        # already been sent.
        kind_rows=_rows(
            SMTPAuthenticationError=_classify_smtp,
            SMTPDataError=_classify_smtp_data,
            SMTPHeloError=_classify_smtp,
            SMTPRecipientsRefused=_classify_smtp,
            SMTPSenderRefused=_classify_smtp,
        ),
        resend=never_resends,
    ),
    "socket": Client(_rows(unreached="gaierror herror"), resend=never_resends),
    "sqlite3": Client(kind_rows=_rows(OperationalError=_sqlite_conflict), resend=never_resends),
    "ssl": Client(
        _rows(
            unknown="SSLEOFError SSLSyscallError SSLZeroReturnError",
            unreached="SSLCertVerificationError",
        ),
        resend=never_resends,
    ),
    "subprocess": Client(_rows(unknown="TimeoutExpired"), resend=never_resends),
    # `urlopen` wraps only errors that occur before the request is fully sent.
    "urllib": Client(
        _rows(
            unknown="ContentTooShortError",
            unreached="URLError",
            HTTPError=lambda error: status_finding(error.code),
        ),
        resend=urllib_resend,
    ),
    "raftoral": Client(
        _rows(unknown="ProposalUnknown NodeStopped", unreached="Unavailable"), resend=never_resends
    ),
    # HTTP and gRPC
    "aiohttp": Client(
        _rows(
            unknown="ClientConnectionError ClientPayloadError",
            unreached="ClientConnectorError ClientSSLError ConnectionTimeoutError",
            ClientResponseError=lambda error: status_finding(error.status),
        ),
        resend=aiohttp_resend,
        readers=("aiohttp.client_reqrep.json", "aiohttp.client_reqrep.start"),
    ),
    "anyio": Client(
        _rows(unknown="BrokenResourceError EndOfStream IncompleteRead"), resend=never_resends
    ),
    "grpc": Client(
        _rows(RpcError=_classify_grpc), kind_rows=_rows(RpcError=_grpc_status), resend=never_resends
    ),
    **dict.fromkeys(("httpcore", "httpcore2", "httpx", "httpx2"), _HTTPX),
    # `requests.ConnectionError` has no row. It wraps an error of urllib3, which decides the finding.
    "requests": Client(
        _rows(
            unknown="Timeout ChunkedEncodingError ContentDecodingError",
            unreached="ConnectTimeout ProxyError",
            HTTPError=_classify_response,
        ),
        resend=requests_resend,
        readers=("requests.models.json",),
    ),
    # urllib3 also raises `ProxyError` if a connection through a proxy breaks while it waits for the response. The
    # traceback then has one of the `readers`, which shows that the request was sent.
    "urllib3": Client(
        _rows(
            unknown="TimeoutError ProtocolError",
            unreached="ConnectTimeoutError EmptyPoolError ProxyError",
        ),
        kind_rows=_rows(ResponseError=_last_retried_status),
        resend=urllib3_resend,
        readers=(
            "urllib3.connection.getresponse",
            "urllib3.response._raw_read",
            "urllib3.response.json",
        ),
    ),
    # SDKs
    **dict.fromkeys(("anthropic", "openai"), _MODEL_API),
    "botocore": Client(
        _rows(
            unknown="HTTPClientError IncompleteReadError",
            unreached="ConnectionError",
            ClientError=_classify_aws,
        ),
        resend=aws_resend,
        readers=("botocore.parsers.parse",),
    ),
    "stripe": Client(
        _rows(StripeError=_classify_stripe), kind_rows=_rows(APIError=_stripe_unreadable)
    ),
    # Databases
    "asyncpg": Client(
        _rows(PostgresError=_classify_postgres),
        kind_rows=_rows(PostgresError=_postgres_conflict),
        resend=never_resends,
    ),
    **dict.fromkeys(("MySQLdb", "pymysql"), _MYSQL),
    "psycopg": Client(
        _rows(
            unreached="ConnectionTimeout",
            OperationalError=_classify_postgres,
            # Without a code from the server, only an `OperationalError` is judged by its message.
            Error=lambda error: _classify_postgres(error) if error.sqlstate else FAILED,
        ),
        kind_rows=_rows(Error=_postgres_conflict),
        resend=never_resends,
    ),
    "psycopg2": Client(
        _rows(OperationalError=_classify_postgres),
        kind_rows=_rows(Error=_postgres_conflict),
        resend=never_resends,
    ),
    "psycopg_pool": Client(
        _rows(unreached="PoolClosed PoolTimeout TooManyRequests"), resend=never_resends
    ),
    "pymongo": Client(
        _rows(
            unknown="AutoReconnect WTimeoutError",
            unreached="ServerSelectionTimeoutError WaitQueueTimeoutError",
        )
    ),
    "redis": Client(_REDIS, kind_rows=_rows(ResponseError=_redis_refusal)),
    # The rows of Redis, but only for the kind, so that they change no outcome (see `Client.kind_rows`).
    "valkey": Client(kind_rows={**_REDIS, "ResponseError": _redis_refusal}),
    # Libraries between an activity and its client. The first three retry calls; `stamina` has the default `resend`,
    # which assumes that there may have been an earlier request.
    "backoff": Client(resend=backoff_resend),
    "stamina": Client(),
    "tenacity": Client(resend=tenacity_resend),
    **dict.fromkeys(("aiohappyeyeballs", "aiosqlite", "asgiref", "boto3"), _PASSES_THROUGH),
    **dict.fromkeys(("ddtrace", "opentelemetry", "sentry_sdk", "wrapt"), _PASSES_THROUGH),
    **dict.fromkeys(("django", "sqlalchemy", "sqlmodel", "uvloop"), _PASSES_THROUGH),
    **dict.fromkeys(("psycopg_binary", "psycopg_c", "raftoral_repl"), _PASSES_THROUGH),
}
"""The known libraries, by top-level package. Any other library may resend a request, and report only the last."""
