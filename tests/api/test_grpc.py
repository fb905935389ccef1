"""gRPC and HTTP treat headers, `wait_ms` and unusual text alike, on a real node."""

import asyncio
import json
import socket
import time
from dataclasses import dataclass
from urllib.parse import quote

import grpc
import httpx
import pytest
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse
from grpc_health.v1.health_pb2_grpc import HealthStub
from h2.connection import H2Connection
from h2.events import ConnectionTerminated, PingAckReceived

from raftoral import BlockingNode, Compute, Flow, Registry, Update, WorkflowFailed, durable, emit
from raftoral.api import proto
from raftoral.api.grpc import ERROR_KEY, MESSAGE_BYTES_MAX, WARNING_KEY

ORIGIN = "https://app.example"


@dataclass
class Label:
    """An input with a field that can be misspelt."""

    text: str = ""


def refuse(reason: str) -> str:
    """Refuse an update."""
    raise WorkflowFailed("Refused", reason, {"reason": reason})


@durable
def desk() -> Flow[str]:
    """Emit two items, and never end."""
    yield from Compute("first", emit, 1)
    yield from Compute("second", emit, 2)
    return (yield from Update("ask", str, refuse))


@durable
def label(given: Label) -> Flow[str]:
    """Emit the text and return it."""
    yield from Compute("say", emit, given.text)
    return given.text


@pytest.fixture(scope="module")
def node():
    """A node with the live run ``d``, which has emitted its items."""
    anywhere = dict.fromkeys(("listen", "http", "grpc"), "127.0.0.1:0")
    registry = Registry(workflows=[desk, label])
    with BlockingNode(registry, data=":memory:", groups=1, origins=[ORIGIN], **anywhere) as made:
        made.start_run(desk, id="d")
        next(item for item in made.stream("d") if item.value == 2)
        yield made


@pytest.fixture(scope="module")
def auth(node):
    """The header with a token."""
    return {"authorization": f"Bearer {node.create_token('all')}"}


@pytest.fixture(scope="module")
def web(node, auth):
    """An HTTP client."""
    with httpx.Client(base_url=node.node.url, headers=auth, trust_env=False, timeout=60) as made:
        yield made


@pytest.fixture(scope="module")
def rpc(node, auth):
    """A function that makes a gRPC call, and returns its messages and the finished call."""

    def call(method, headers=None, /, **fields):
        request, response = proto.message_classes(method)
        stub = channel.unary_stream(
            f"/{proto.SERVICE}/{method}", request.SerializeToString, response.FromString
        )
        made = stub(request(**fields), metadata=[*(auth | (headers or {})).items()], timeout=60)
        messages = []
        try:
            for message in made:
                messages.append(message)
        except grpc.RpcError:
            assert made.code() != grpc.StatusCode.OK
        return messages, made

    with grpc.insecure_channel(node.node.grpc_address, [("grpc.enable_http_proxy", 0)]) as channel:
        yield call


@pytest.mark.sampled
@pytest.mark.parametrize("method", ["ReadStream", "Watch", "Follow", "Changes"])
def test_wait_ms_ends_a_grpc_stream_without_ok(rpc, method):
    """OK would say that the run has ended."""
    _, call = rpc(method, wait_ms=50, **({} if method == "Changes" else {"run": "d"}))
    assert call.code() == grpc.StatusCode.ABORTED
    assert dict(call.trailing_metadata())["raftoral-code"] == "timeout"


@pytest.mark.long
@pytest.mark.parametrize(("path", "event"), [("stream", "timeout"), ("watch", "end")])
def test_the_last_event_says_that_wait_ms_has_passed(web, path, event):
    """A stream and a watch name that event differently."""
    text = web.get(f"/v1/runs/d/{path}?wait_ms=50").text
    assert text.endswith(f'event: {event}\ndata: {{"reason":"timeout"}}\n\n')


def test_last_event_id_resumes_a_grpc_stream(node, rpc):
    """For items and for events."""
    node.run(label, Label("x"), id="resumed")
    (item,), _ = rpc("ReadStream", run="resumed")
    items, call = rpc("ReadStream", {"last-event-id": item.id}, run="resumed")
    assert (items, call.code()) == ([], grpc.StatusCode.OK)
    events, _ = rpc("Follow", {"last-event-id": "0.0"}, run="resumed")
    assert events[0].position == 1


@pytest.mark.parametrize("character", "a%я界🐛")
def test_a_long_refusal_keeps_its_status(rpc, character):
    """The limit applies to the percent-encoded message."""
    _, call = rpc(
        "Update", run="d", name="ask", payload_json=json.dumps(character * 4000), wait_ms=30_000
    )
    assert call.code() == grpc.StatusCode.FAILED_PRECONDITION
    assert character * 100 in call.details()
    assert len(quote(call.details(), safe=" :`'")) <= MESSAGE_BYTES_MAX + len("...")
    fields = json.loads(dict(call.trailing_metadata())[ERROR_KEY])
    assert fields == {"name": "Refused", "omitted": ["details"]}


def test_a_refusal_has_its_name_and_details(rpc):
    """As over HTTP."""
    _, call = rpc("Update", run="d", name="ask", payload_json='"spät"', wait_ms=30_000)
    fields = json.loads(dict(call.trailing_metadata())[ERROR_KEY])
    assert fields == {"name": "Refused", "details": {"reason": "spät"}}


def test_an_unknown_field_is_a_warning_or_is_rejected(rpc):
    """A warning is printable ASCII, whatever the key."""
    fields = {"name": "label", "input_json": json.dumps([{"origin": "", "界\n" * 200: ""}])}
    _, call = rpc("Start", **fields)
    warnings = [value for key, value in call.trailing_metadata() if key == WARNING_KEY]
    assert (call.code(), len(warnings)) == (grpc.StatusCode.OK, 2)
    assert "origin" in warnings[0]
    _, call = rpc("Start", {"raftoral-unknown-fields": "reject"}, **fields)
    assert call.code() == grpc.StatusCode.INVALID_ARGUMENT


@pytest.mark.parametrize(
    "header",
    [
        "raftoral-unknown-fields",
        "traceparent",
        "tracestate",
        "raftoral-tags, raftoral-result-ms",
    ],
)
def test_a_listed_origin_may_send_the_documented_headers(web, header):
    """The preflight accepts them."""
    asked = {"access-control-request-method": "POST", "access-control-request-headers": header}
    assert web.options("/v1/runs", headers={"origin": ORIGIN, **asked}).status_code == 200


def test_a_lone_surrogate_is_kept_in_a_value_and_refused_elsewhere(node, web, rpc):
    """It is never an internal error."""
    text = "half \ud83d"

    def post(path, **body):
        return web.post(
            path, content=json.dumps(body), headers={"content-type": "application/json"}
        )

    view = post("/v1/runs", name="label", id="half", input=[{"text": text}], wait_ms=30_000).json()
    (item,), _ = rpc("ReadStream", run="half")
    assert view["result"] == json.loads(item.value_json) == text
    for path, body in [
        ("/v1/runs", {"name": text}),
        ("/v1/runs", {"name": "label", "id": text}),
        ("/v1/runs", {"name": "label", text: 1}),
        ("/v1/runs", {"name": "label", "input": {text: 1}}),
        ("/v1/runs/d/cancel", {"reason": text}),
        ("/v1/waits", {"ids": [text]}),
    ]:
        assert post(path, **body).status_code == 400, body


@pytest.mark.long
def test_a_quiet_stream_gets_its_headers_and_pings(monkeypatch):
    """A proxy needs both. A relay stands in for it, and reads the node's HTTP/2 frames."""
    monkeypatch.setattr("raftoral.api.grpc.KEEP_ALIVE_SECONDS", 0.05)
    monkeypatch.setattr("raftoral.api.grpc.FIRST_EVENT_SECONDS", 0.01)
    request, response = proto.message_classes("Follow")

    async def main(address, token):
        pings, relays = asyncio.Semaphore(0), []

        async def upload(reader, writer):
            while data := await reader.read(4096):
                writer.write(data)

        async def download(reader, writer):
            while True:
                head = await reader.readexactly(9)
                writer.write(head + await reader.readexactly(int.from_bytes(head[:3])))
                if head[3:5] == b"\x06\x00":  # A ping that is no acknowledgement.
                    pings.release()

        async def relay(reader, writer):
            from_node, to_node = await asyncio.open_connection(*address.split(":"))
            relays.append(
                (
                    asyncio.gather(upload(reader, to_node), download(from_node, writer)),
                    writer,
                    to_node,
                )
            )

        async with asyncio.timeout(60), await asyncio.start_server(relay, "127.0.0.1", 0) as server:
            target = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
            try:
                with grpc.insecure_channel(target, [("grpc.enable_http_proxy", 0)]) as channel:
                    stub = channel.unary_stream(
                        f"/{proto.SERVICE}/Follow", request.SerializeToString, response.FromString
                    )
                    call = stub(
                        request(run="d", position=1000),
                        metadata=[("authorization", f"Bearer {token}")],
                        timeout=60,
                    )
                    await asyncio.to_thread(call.initial_metadata)
                    reading = asyncio.create_task(asyncio.to_thread(call.code))
                    for _ in range(6):
                        await pings.acquire()
                    assert call.cancel(), "the stream is still open"
                    await reading
            finally:
                for copying, *writers in relays:
                    copying.cancel()
                    await asyncio.gather(copying, return_exceptions=True)
                    for writer in writers:
                        writer.close()

    anywhere = dict.fromkeys(("listen", "http", "grpc"), "127.0.0.1:0")
    with BlockingNode(Registry(workflows=[desk]), data=":memory:", groups=1, **anywhere) as node:
        node.start_run(desk, id="d")
        asyncio.run(main(node.node.grpc_address, node.create_token("all")))


@pytest.fixture
def channel(node):
    """A channel without a token."""
    with grpc.insecure_channel(node.node.grpc_address, [("grpc.enable_http_proxy", 0)]) as made:
        yield made


@pytest.mark.parametrize(
    "method",
    [
        f"{proto.SERVICE}/Show",
        f"{proto.SERVICE}/ReadStream",
        "grpc.health.v1.Health/Check",
        "grpc.health.v1.Health/Watch",
    ],
)
def test_a_garbled_request_is_refused_without_a_logged_error(channel, method, caplog):
    """The code is the one in gRPC's table."""
    with pytest.raises(grpc.RpcError) as caught:
        next(channel.unary_stream(f"/{method}")(b"\xff\xff\xff", timeout=60))
    assert caught.value.code() == grpc.StatusCode.INTERNAL
    assert "is not a valid" in caught.value.details()
    assert not [each for each in caplog.records if each.levelname == "ERROR"]


def test_only_a_check_fails_for_an_unknown_service(channel):
    """A watch stays open, as the health protocol demands."""
    health, request = HealthStub(channel), HealthCheckRequest(service="other.Service")
    watch = health.Watch(request, timeout=60)
    assert next(watch).status == HealthCheckResponse.SERVICE_UNKNOWN
    with pytest.raises(grpc.RpcError) as caught:
        health.Check(request, timeout=60)
    assert caught.value.code() == grpc.StatusCode.NOT_FOUND
    assert watch.cancel()
    assert health.Check(HealthCheckRequest(), timeout=60).status == HealthCheckResponse.SERVING


@pytest.mark.long
def test_a_caller_may_ping_every_second(node):
    """By default, grpcio disconnects it at the fourth ping."""
    host, _, port = node.node.grpc_address.rpartition(":")
    http = H2Connection()
    http.initiate_connection()
    with socket.create_connection((host, int(port)), timeout=60) as connection:
        for number in range(6):
            http.ping(number.to_bytes(8))
            seen = set()
            while PingAckReceived not in seen:
                connection.sendall(http.data_to_send())
                data = connection.recv(65_536)
                seen |= {*map(type, http.receive_data(data))}
                assert data
                assert ConnectionTerminated not in seen
            time.sleep(1)
