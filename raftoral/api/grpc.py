"""Serve the operations of the HTTP API over gRPC, with reflection and health checks. Needs the ``grpc`` extra.

Calls go through `raftoral.api.serving`, like HTTP requests, so scopes, redaction and the audit log are the same.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import unquote

from raftoral.api import access, serving
from raftoral.api.failures import problem_of, status_of
from raftoral.api.guard import BODY_BYTES_MAX
from raftoral.errors import RaftoralError, Unavailable, UsageError
from raftoral.runtime.operations.base import Request
from raftoral.security.tls import FileWatcher
from raftoral.transport.addresses import is_loopback, split_address
from raftoral.transport.descriptors import connections_max

try:
    import grpc
    from grpc_health.v1 import health_pb2, health_pb2_grpc
    from grpc_reflection.v1alpha import reflection

    from raftoral.api import proto
except ImportError:
    raise UsageError("--grpc needs more packages: pip install 'raftoral[grpc]'") from None
from raftoral.textfiles import read_text

if TYPE_CHECKING:
    from raftoral.api.endpoints import Endpoint
    from raftoral.runtime.node import Served
    from raftoral.security.tls import TlsFiles

_CODES: Final = {
    400: "INVALID_ARGUMENT", 401: "UNAUTHENTICATED", 403: "PERMISSION_DENIED", 404: "NOT_FOUND", 410: "NOT_FOUND",
    409: "FAILED_PRECONDITION", 422: "FAILED_PRECONDITION", 413: "RESOURCE_EXHAUSTED", 502: "UNAVAILABLE",
    503: "UNAVAILABLE",
}  # fmt: skip
_HEADERS: Final = ("authorization", "traceparent", "tracestate")


@asynccontextmanager
async def serve(node: Served) -> AsyncIterator[str]:
    """Serve at the address in the node's ``grpc`` setting while the context is open. Yields ``HOST:PORT``."""
    config, files = node.config, node.config.https_files
    if not (files or config.insecure or is_loopback(split_address(config.grpc)[0])):
        raise UsageError(
            f"--grpc {config.grpc} would send tokens in the clear; add --https, or --insecure"
        )
    config.check_trust(config.grpc)
    limits = {
        "grpc.max_receive_message_length": BODY_BYTES_MAX,
        "grpc.max_allowed_incoming_connections": connections_max() // 2,
        "grpc.so_reuseport": 0,
    }
    server = grpc.aio.server(options=[*limits.items()])
    methods = {name: _Method(node, name, each).handler() for name, each in proto.METHODS.items()}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(proto.SERVICE, methods)])
    health_pb2_grpc.add_HealthServicer_to_server(_Health(node), server)
    proto.POOL.AddSerializedFile(health_pb2.DESCRIPTOR.serialized_pb)
    reflection.enable_server_reflection(
        [proto.SERVICE, "grpc.health.v1.Health"], server, proto.POOL
    )
    try:
        port = (
            server.add_secure_port(config.grpc, _server_credentials(files))
            if files
            else server.add_insecure_port(config.grpc)
        )
    except RuntimeError:
        raise Unavailable(f"cannot listen for gRPC on {config.grpc}; is the port in use?") from None
    await server.start()
    try:
        yield f"{config.grpc.rpartition(':')[0]}:{port}"
    finally:
        await server.stop(1)


def _server_credentials(files: TlsFiles) -> Any:
    """Return server credentials that are reloaded when their files change."""
    watched = FileWatcher(files.key, files.cert)

    def read() -> Any:
        try:
            return grpc.ssl_server_certificate_configuration(
                [[read_text(Path(name), "replace").encode() for name in (files.key, files.cert)]]
            )
        except OSError as error:
            raise UsageError(f"cannot read {error.filename}: {error.strerror}") from None

    return grpc.dynamic_ssl_server_credentials(
        read(), lambda: read() if watched.changed() else None
    )


class _Method:
    """The gRPC handler of one API endpoint."""

    def __init__(self, node: Served, name: str, endpoint: Endpoint) -> None:
        self._node, self._name, self._endpoint = node, name, endpoint
        self._request_type, self._response_type = proto.message_classes(name)
        self._peer = access.Peer("any caller" if node.config.trust == "all" else "")

    def handler(self) -> Any:
        if self._endpoint.stream or self._endpoint.response is bytes:
            return grpc.unary_stream_rpc_method_handler(
                self._handle_streaming,
                self._request_type.FromString,
                self._response_type.SerializeToString,
            )
        return grpc.unary_unary_rpc_method_handler(
            self._handle_unary, self._request_type.FromString, self._response_type.SerializeToString
        )

    async def _handle_unary(self, request: Any, context: Any) -> Any:
        (response,) = [each async for each in self._handle_streaming(request, context)]
        return response

    async def _handle_streaming(self, request: Any, context: Any) -> AsyncIterator[Any]:
        """Execute a call and yield its response messages. An error aborts the call with a gRPC status."""
        try:
            kind = self._endpoint.operation
            assert kind is not None, "only operations are methods"
            response = await serving.serve(self._node, kind, self._to_incoming(request, context))
            if self._endpoint.response is bytes:
                async for part in response:
                    yield self._response_type(data=part)
            elif isinstance(response, AsyncIterator):
                async for message in response:
                    yield self._response_type(
                        **proto.to_message_fields(message.body, self._response_type.DESCRIPTOR)
                    )
            else:
                yield self._response_type(
                    **proto.to_message_fields(response, self._response_type.DESCRIPTOR)
                )
        except Exception as error:
            problem = problem_of(error, self._name)
            code = _CODES.get(
                status_of(error) if isinstance(error, RaftoralError) else 500, "INTERNAL"
            )
            await context.abort(
                grpc.StatusCode[code],
                problem["message"][:2_000],
                (("raftoral-code", problem["code"]),),
            )

    def _to_incoming(self, request: Any, context: Any) -> serving.Incoming:
        """Convert a gRPC request to the path, query and body of the equivalent HTTP request."""
        endpoint, fields = self._endpoint, proto.set_fields(request)
        parts = {name: fields.pop(field, "") for name, field in proto.path_fields(endpoint).items()}
        query = {name: str(fields.pop(name)) for name, _ in endpoint.query if name in fields}
        headers = {key: value for key, value in context.invocation_metadata() if key in _HEADERS}

        async def read() -> Request:
            return Request([*parts.values()], query, proto.parse_json_fields(fields), {})

        return serving.Incoming(
            partial(access.authenticate, self._node, access.bearer_token(headers), self._peer),
            read,
            headers,
            endpoint.path.format(**parts),
            f"{unquote(context.peer())} by gRPC",
        )


class _Health(health_pb2_grpc.HealthServicer):  # type: ignore[misc]
    """The gRPC equivalent of `/readyz`.

    Source: https://github.com/grpc/grpc/blob/master/doc/health-checking.md
    """

    def __init__(self, node: Served) -> None:
        self._node = node

    async def Check(self, request: Any, context: Any) -> Any:  # noqa: N802 - the protocol's name
        if request.service not in ("", proto.SERVICE):
            await context.abort(grpc.StatusCode.NOT_FOUND, f"the service is {proto.SERVICE}")
        try:
            is_ready = not (await self._node.status()).waiting
        except Unavailable:
            is_ready = False
        return health_pb2.HealthCheckResponse(status="SERVING" if is_ready else "NOT_SERVING")

    async def Watch(self, request: Any, context: Any) -> AsyncIterator[Any]:  # noqa: N802
        last = None
        while True:
            if (current := await self.Check(request, context)) != last:
                yield (last := current)
            await asyncio.sleep(1)
