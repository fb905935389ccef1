"""Serve the operations of the HTTP API over gRPC, with reflection and health checks. Needs the ``grpc`` extra.

Each gRPC method stands for one HTTP endpoint. `_Method` turns a call's message into the path, query and body of that
endpoint's request, and passes it to `raftoral.api.serving`. So permissions, redaction and the audit log are the same.

A gRPC status has only a code and a text. An error's other fields, and the warnings about a request, travel as trailing
metadata. A proxy limits the size of that, so the constants below divide the room, and longer texts are cut.
"""

from __future__ import annotations

import asyncio
import json
import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import quote, unquote

from raftoral.api import access, serving
from raftoral.api.failures import problem_of, status_of
from raftoral.api.guard import BODY_BYTES_MAX
from raftoral.api.streams import FIRST_EVENT_SECONDS, KEEP_ALIVE_SECONDS
from raftoral.convert import to_json
from raftoral.errors import RaftoralError, Unavailable, UsageError
from raftoral.interface.operations.base import Request
from raftoral.registry.screening import WARNINGS_MAX
from raftoral.transport.addresses import is_loopback, split_address
from raftoral.transport.descriptors import connections_max

try:
    import grpc
    from grpc_health.v1 import health_pb2
    from grpc_reflection.v1alpha import reflection

    from raftoral.api import proto
except ImportError:
    raise UsageError("--grpc needs more packages: pip install 'raftoral[grpc]'") from None

if TYPE_CHECKING:
    from raftoral.api.endpoints import Endpoint
    from raftoral.api.streams import Message
    from raftoral.runtime.node import Served
    from raftoral.security.api_certificate import ApiCertificate

_CODES: Final = {
    400: "INVALID_ARGUMENT", 401: "UNAUTHENTICATED", 403: "PERMISSION_DENIED", 404: "NOT_FOUND", 410: "NOT_FOUND",
    409: "FAILED_PRECONDITION", 422: "FAILED_PRECONDITION", 413: "RESOURCE_EXHAUSTED", 502: "UNAVAILABLE",
    503: "UNAVAILABLE", 429: "UNAVAILABLE",
}  # fmt: skip
"""The gRPC status for each HTTP status."""

MESSAGE_BYTES_MAX: Final = 3_000
"""The most that an error's message takes in a trailer. By default, nginx accepts 4 KiB for all trailers."""

ERROR_KEY: Final = "raftoral-error"
"""The key of the trailing metadata with an error's other fields, such as ``name`` and ``details``, as JSON."""

ERROR_BYTES_MAX: Final = 3_600
"""The most that an error's message and other fields take together."""

WARNING_KEY: Final = "raftoral-input-warning"
"""The key of the trailing metadata, with one entry for each warning about the request's values."""

WARNING_BYTES_MAX: Final = MESSAGE_BYTES_MAX // WARNINGS_MAX

_LITERAL: Final = "".join(map(chr, range(0x20, 0x7F))).replace("%", "")
"""The characters of a message that gRPC does not percent-encode."""

_PING_TIMEOUT_MS: Final = 600_000
"""How long a caller may take to acknowledge a ping. It is long, because a busy caller must keep its connection."""

_CALLER_PING_INTERVAL_MIN_MS: Final = 500

_PASSED_DEADLINE_MAX_S: Final = 60
"""The longest timeout that is passed on to an operation, however distant the call's deadline is."""

_HEALTH: Final = "grpc.health.v1.Health"


@asynccontextmanager
async def serve(node: Served, certificate: ApiCertificate | None) -> AsyncIterator[str]:
    """Serve at the address in the node's ``grpc`` setting while the context is open. Yields ``HOST:PORT``."""
    config = node.config
    if not (certificate or config.insecure or is_loopback(split_address(config.grpc)[0])):
        raise UsageError(
            f"--grpc {config.grpc} would send tokens in the clear; add --https, or --insecure"
        )
    # Raises if `--trust all` would open this address to the network without authentication.
    config.check_trust(config.grpc)
    limits = {
        "grpc.max_receive_message_length": BODY_BYTES_MAX,
        # Half of what one listener may have under the process's limit on open files.
        "grpc.max_allowed_incoming_connections": connections_max() // 2,
        # By default, a second server could bind the same port without an error.
        "grpc.so_reuseport": 0,
        # HTTP/2 pings keep a quiet stream within the read timeout of a proxy.
        "grpc.keepalive_time_ms": int(1000 * KEEP_ALIVE_SECONDS),
        "grpc.keepalive_timeout_ms": _PING_TIMEOUT_MS,
        "grpc.http2.ping_timeout_ms": _PING_TIMEOUT_MS,
        "grpc.http2.max_pings_without_data": 0,
        # Callers have the same reason to ping. By default, grpcio disconnects one that does so within five minutes.
        "grpc.http2.min_ping_interval_without_data_ms": _CALLER_PING_INTERVAL_MIN_MS,
        "grpc.keepalive_permit_without_calls": 1,
    }
    server = grpc.aio.server(options=[*limits.items()])
    methods = {name: _Method(node, name, each).handler() for name, each in proto.METHODS.items()}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(proto.SERVICE, methods)])
    server.add_generic_rpc_handlers([_Health(node).handlers()])
    proto.POOL.AddSerializedFile(health_pb2.DESCRIPTOR.serialized_pb)
    reflection.enable_server_reflection([proto.SERVICE, _HEALTH], server, proto.POOL)
    try:
        port = (
            server.add_secure_port(config.grpc, _server_credentials(certificate))
            if certificate
            else server.add_insecure_port(config.grpc)
        )
    except RuntimeError:
        raise Unavailable(f"cannot listen for gRPC on {config.grpc}; is the port in use?") from None
    try:
        await server.start()
        yield f"{config.grpc.rpartition(':')[0]}:{port}"
    finally:
        await server.stop(grace=1)


def _server_credentials(certificate: ApiCertificate) -> Any:
    """Return server credentials that use the API's current certificate, also after it has been renewed."""
    served = certificate.current()

    def configuration() -> Any:
        return grpc.ssl_server_certificate_configuration([[served.key, served.chain]])

    def fetch() -> Any:
        nonlocal served
        before, served = served, certificate.current()
        # None tells gRPC to keep what it has.
        return None if served is before else configuration()

    return grpc.dynamic_ssl_server_credentials(configuration(), fetch)


class _Method:
    """The gRPC handler of one API endpoint."""

    def __init__(self, node: Served, name: str, endpoint: Endpoint) -> None:
        self._node, self._name, self._endpoint = node, name, endpoint
        self._request_type, self._response_type = proto.message_classes(name)
        # A `Peer` with a name needs no token. Only `--trust all` gives gRPC callers one.
        self._peer = access.Peer("any caller" if node.config.trust == "all" else "")

    def handler(self) -> Any:
        """Return a handler that parses its requests itself, since `grpc.aio` reports a garbled one as a crash."""
        serialize = self._response_type.SerializeToString
        if self._endpoint.stream or self._endpoint.response is bytes:
            return grpc.unary_stream_rpc_method_handler(
                self._handle_streaming, response_serializer=serialize
            )
        return grpc.unary_unary_rpc_method_handler(
            self._handle_unary, response_serializer=serialize
        )

    async def _handle_unary(self, data: bytes, context: Any) -> Any:
        (response,) = [each async for each in self._handle_streaming(data, context)]
        return response

    async def _handle_streaming(self, data: bytes, context: Any) -> AsyncIterator[Any]:
        """Execute a call and yield its response messages. An error aborts the call with a gRPC status."""
        request = await _parse(self._request_type, data, context)
        try:
            kind = self._endpoint.operation
            assert kind is not None, "only operations are methods"
            incoming = self._to_incoming(request, context)
            response = await serving.serve(self._node, kind, incoming)
            if incoming.warnings:
                context.set_trailing_metadata([*map(_warning_entry, incoming.warnings)])
            if self._endpoint.response is bytes:
                async for chunk in response:
                    yield self._response_type(data=chunk)
            elif isinstance(response, AsyncIterator):
                # The request of a stream may limit, with `wait_ms`, how long the call stays open.
                seconds = request.wait_ms / 1000 if request.HasField("wait_ms") else math.inf
                async for message in _read_messages(response, seconds, context):
                    yield self._to_message(message.body)
            else:
                yield self._to_message(response)
        except _WaitExpiredError:
            await context.abort(
                grpc.StatusCode.ABORTED,
                "wait_ms has passed before the end of the stream; call again to continue",
                (("raftoral-code", "timeout"),),
            )
        except Exception as error:
            await self._abort(error, context)

    def _to_message(self, body: Any) -> Any:
        """Convert the body of an HTTP response to this method's response message."""
        return self._response_type(**proto.to_message_fields(body, self._response_type.DESCRIPTOR))

    async def _abort(self, error: Exception, context: Any) -> None:
        """End a call with the gRPC status that stands for an error's HTTP status."""
        problem = problem_of(error, self._name)
        code = _CODES.get(status_of(error) if isinstance(error, RaftoralError) else 500, "INTERNAL")
        text = _fit_message(problem["message"])
        metadata = (("raftoral-code", problem["code"]), *_error_entries(problem, text))
        await context.abort(grpc.StatusCode[code], text, metadata)

    def _to_incoming(self, request: Any, context: Any) -> serving.Incoming:
        """Convert a gRPC request to the path, query and body of the equivalent HTTP request."""
        endpoint, fields = self._endpoint, proto.set_fields(request)
        segments = {
            name: fields.pop(field, "") for name, field in proto.path_fields(endpoint).items()
        }
        query = {name: str(fields.pop(name)) for name, _ in endpoint.query if name in fields}
        headers = {
            key: value for key, value in context.invocation_metadata() if key in serving.HEADERS
        }

        async def read() -> Request:
            seconds = context.time_remaining()
            # A start may wait for the end of an earlier run, and a query for the run's code. Either must stop waiting
            # before its caller gives up. So pass the call's deadline on, in the header that an HTTP client would send.
            has_deadline = seconds is not None and ("policy" in fields or endpoint.name == "query")
            header = (
                {"raftoral-timeout-ms": int(min(seconds, _PASSED_DEADLINE_MAX_S) * 1000)}
                if has_deadline
                else {}
            )
            return Request([*segments.values()], query, proto.parse_json_fields(fields), header)

        # In order: how to authenticate, how to read the request, its headers, and its path and source for the audit
        # log.
        return serving.Incoming(
            partial(access.authenticate, self._node, access.bearer_token(headers), self._peer),
            read,
            headers,
            endpoint.path.format(**segments),
            f"{unquote(context.peer())} by gRPC",
            warnings=[],
        )


async def _parse(kind: Any, data: bytes, context: Any) -> Any:
    """Return a request's message, or abort the call with the status that gRPC specifies for a garbled one."""
    if (request := proto.parse(kind, data)) is None:
        await context.abort(
            grpc.StatusCode.INTERNAL,
            f"the request is not a valid {kind.DESCRIPTOR.full_name}; generate the client from raftoral.proto",
            (("raftoral-code", "invalid_input"),),
        )
    return request


class _WaitExpiredError(Exception):
    """The ``wait_ms`` of a stream has passed."""


async def _read_messages(
    messages: AsyncIterator[Message], seconds: float, context: Any
) -> AsyncIterator[Message]:
    """Yield the messages of a stream, and raise `_WaitExpiredError` after ``seconds``.

    As over HTTP, the headers are sent after `FIRST_EVENT_SECONDS` at the latest, and the time counts from then. Pings
    do not extend a proxy's wait for the headers.
    """
    clock = asyncio.get_running_loop().time
    pending = asyncio.ensure_future(anext(messages, None))
    try:
        await asyncio.wait({pending}, timeout=FIRST_EVENT_SECONDS)
        if not pending.done():
            await context.send_initial_metadata(())
        deadline = clock() + seconds
        while True:
            if not pending.done() and (remaining := deadline - clock()) > 0:
                await asyncio.wait({pending}, timeout=None if remaining == math.inf else remaining)
            if not pending.done():
                raise _WaitExpiredError
            if (message := pending.result()) is None:
                return
            yield message
            pending = asyncio.ensure_future(anext(messages, None))
    finally:
        pending.cancel()
        # Wait until the stream has cleaned up. Nobody is left to get its error.
        with suppress(Exception, asyncio.CancelledError):
            await pending


def _fit_message(message: str) -> str:
    """Truncate a message to `MESSAGE_BYTES_MAX` in the percent-encoded form in which gRPC sends it."""
    message, size = message.encode(errors="backslashreplace").decode(), 0
    for index, character in enumerate(message):
        size += 1 if character in _LITERAL else 3 * len(character.encode())
        if size > MESSAGE_BYTES_MAX:
            return f"{message[:index]}..."
    return message


def _error_entries(problem: dict[str, Any], message: str) -> list[tuple[str, str]]:
    """Return the metadata with those fields of an error that the gRPC status lacks.

    While they do not fit next to ``message``, the largest is dropped, and its name is listed under ``omitted``.
    """
    fields = {
        name: value
        for name, value in json.loads(to_json(problem)).items()
        # The caller gets `code` and `message` separately. `explanation` and `quoted` only repeat the message, split
        # into its own text and the run's data that it quotes.
        if name not in ("code", "message", "explanation", "quoted")
    }
    room = ERROR_BYTES_MAX - len(quote(message, safe=_LITERAL))
    omitted: list[str] = []
    while len(text := json.dumps(fields | ({"omitted": omitted} if omitted else {}))) > room:
        omitted.append(max(fields, key=lambda name: len(json.dumps(fields[name]))))
        del fields[omitted[-1]]
    return [(ERROR_KEY, text)] if fields or omitted else []


def _warning_entry(warning: str) -> tuple[str, str]:
    """Return a warning as an entry of metadata, which allows only printable ASCII."""
    return WARNING_KEY, warning.encode("unicode_escape")[:WARNING_BYTES_MAX].decode().strip()


class _Health:
    """The gRPC equivalent of `/readyz`.

    Source: https://github.com/grpc/grpc/blob/master/doc/health-checking.md
    """

    def __init__(self, node: Served) -> None:
        self._node = node

    def handlers(self) -> Any:
        serialize = health_pb2.HealthCheckResponse.SerializeToString
        methods = {
            "Check": grpc.unary_unary_rpc_method_handler(
                self._check, response_serializer=serialize
            ),
            "Watch": grpc.unary_stream_rpc_method_handler(
                self._watch, response_serializer=serialize
            ),
        }
        return grpc.method_handlers_generic_handler(_HEALTH, methods)

    async def _status(self, service: str) -> str:
        if service not in ("", proto.SERVICE):
            return "SERVICE_UNKNOWN"
        try:
            view = await self._node.status()
        except Unavailable:
            return "NOT_SERVING"
        # Each of these is a reason why the node is not ready, or empty.
        return "NOT_SERVING" if view.waiting or view.starting else "SERVING"

    async def _check(self, data: bytes, context: Any) -> Any:
        request = await _parse(health_pb2.HealthCheckRequest, data, context)
        if (status := await self._status(request.service)) == "SERVICE_UNKNOWN":
            await context.abort(grpc.StatusCode.NOT_FOUND, f"the service is {proto.SERVICE}")
        return health_pb2.HealthCheckResponse(status=status)

    async def _watch(self, data: bytes, context: Any) -> AsyncIterator[Any]:
        request = await _parse(health_pb2.HealthCheckRequest, data, context)
        last = None
        while True:
            if (status := await self._status(request.service)) != last:
                last = status
                yield health_pb2.HealthCheckResponse(status=status)
            await asyncio.sleep(1)
