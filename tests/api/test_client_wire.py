"""What a client makes of bytes that a network or a proxy has split, cut or replaced."""

from __future__ import annotations

import asyncio
import gc
import socket
import threading

import httpx2
import pytest

from raftoral import AsyncClient, BlockingNode, Client, Flow, Registry, RunParked, durable
from raftoral.client import clients, connection
from raftoral.client.wire import iter_blocking
from raftoral.convert import to_json
from raftoral.errors import Forbidden, LimitExceeded, Unavailable, UsageError
from raftoral.interface.views import RunView
from raftoral.storage.backup import BackupWriter, Head
from tests.api.paths import idle, mirror
from tests.harness.bench.processes import free_port

LINES = ["data: a\u2028b\u2029c\x85d\x0be\x0cf\x1cü", "", "id: 1", "", ""]


def client_of(respond, **options):
    """Return a client whose requests this function handles."""
    return Client("http://127.0.0.1:1", transport=httpx2.MockTransport(respond), **options)


@pytest.mark.parametrize("end", ["\n", "\r", "\r\n"])
@pytest.mark.parametrize("size", [1, 2, 3, 1_000])
def test_only_cr_and_lf_end_a_line_of_a_stream(end, size):
    """Wherever the parts are split. A last line without an end was cut off, and is dropped."""
    data = ("".join(line + end for line in LINES) + "data: cut").encode()

    async def parts():
        for at in range(0, len(data), size):
            yield data[at : at + size]

    assert [*iter_blocking(connection._iter_lines(parts()))] == LINES


@pytest.mark.sampled
@pytest.mark.parametrize(
    "refusal",
    [
        httpx2.Response(502, html="<h1>Bad Gateway</h1>"),
        httpx2.Response(503),
        httpx2.Response(504, json={"message": "Endpoint request timed out"}),
        httpx2.Response(503, json={"error": {"code": 503, "message": "no healthy upstream"}}),
        httpx2.Response(503, json={"error": {"code": "UpstreamDown", "message": "down"}}),
        httpx2.Response(429, text="slow down"),
    ],
)
def test_a_client_retries_after_a_refusal_of_a_gateway(refusal):
    """Whatever its body is."""
    empty = httpx2.Response(200, json={"schedules": []})
    responses = [empty, refusal, empty]
    with client_of(lambda _: responses.pop(0)) as client:
        assert client.schedules() == client.schedules() == []
    assert responses == []


@pytest.mark.parametrize(("status", "kind"), [(413, LimitExceeded), (403, UsageError)])
def test_another_refusal_names_its_status(status, kind):
    """And is not retried."""
    with (
        client_of(lambda _: httpx2.Response(status, html="no")) as client,
        pytest.raises(kind, match=f"HTTP {status}"),
    ):
        client.schedules()


def test_a_backup_that_ends_early_is_an_error():
    """A proxy that speaks HTTP/1.0 to the node ends such a response as if it were whole."""
    writer = BackupWriter()
    whole = writer.head(Head("c", 1, 1)) + writer.chunk(b"x" * 100) + writer.end()
    with client_of(lambda _: httpx2.Response(200, content=whole)) as client:
        assert b"".join(client.backup()) == whole
    for size in (0, 60, len(whole) - 37, len(whole) - 1):
        with (
            client_of(lambda _, size=size: httpx2.Response(200, content=whole[:size])) as client,
            pytest.raises(Unavailable, match="before the end of the backup"),
        ):
            b"".join(client.backup())


class _Recording(httpx2.HTTPTransport):
    """Notes the requests."""

    def __init__(self):
        super().__init__()
        self.seen = []

    def handle_request(self, request):
        self.seen.append(request.method)
        return super().handle_request(request)


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    """Return a node with an HTTP API."""
    with BlockingNode(
        Registry(workflows=[mirror, idle, buggy]),
        data=tmp_path_factory.mktemp("wire") / "data",
        listen=f"127.0.0.1:{free_port()}",
        http=f"127.0.0.1:{free_port()}",
        groups=1,
    ) as node:
        yield node


@durable
def buggy() -> Flow[int]:
    """Is parked."""
    yield from ()
    return 1 // 0


def test_a_start_asks_only_for_the_id(node, monkeypatch):
    """The node builds no view of the run."""
    lookup, shown = node.node._engine.services.lookup, []
    show = lookup.show
    monkeypatch.setattr(lookup, "show", lambda id, **more: shown.append(id) or show(id, **more))
    with Client(node.url, token=node.create_token("all")) as client:
        assert client.start(idle, id="only").id == "only"
    assert not shown


@pytest.mark.long
def test_run_is_one_request(node):
    """The request that starts it also waits."""
    wire = _Recording()
    with Client(node.url, token=node.create_token("all"), transport=wire) as client:
        assert client.run(mirror, (1, 2.5)) == (1, 2.5)
    assert wire.seen == ["POST"]


@pytest.mark.long
def test_the_ways_in_which_run_ends(node, monkeypatch):
    """With a result, parked, or at its timeout; and after the first request for a long run."""
    with Client(node.url, token=node.create_token("all")) as client:
        assert client.run(mirror, 1) == 1
        with pytest.raises(RunParked):
            client.run(buggy)
        with pytest.raises(TimeoutError, match=r"within 0\.05 s"):
            client.run(idle, id="idle", timeout=0.05)
        monkeypatch.setattr(clients, "FIRST_WAIT_S", 0.001)
        threading.Timer(0.1, node.signal, ("idle", "go", 7)).start()
        assert client.run(idle, id="idle") == 7


def test_run_needs_the_scope_to_read(node):
    """Else it would return a redacted result."""
    with Client(node.url, token=node.create_token(["act"])) as client, pytest.raises(Forbidden):
        client.run(mirror, 1)


@pytest.mark.long
def test_an_async_client_serves_one_loop_after_another_and_need_not_be_closed(node, caplog):
    """Its connections end with each loop. A name in its URL is not sent, as by the blocking client."""
    client = AsyncClient(node.url.replace("//", "//me:secret@"), token=node.create_token("all"))
    assert [asyncio.run(client.run(mirror, each)) for each in (1, 2)] == [1, 2]
    del client
    gc.collect()
    assert "Unclosed" not in caplog.text


@pytest.mark.parametrize(
    ("response", "message"),
    [
        (None, "did not respond in time"),
        (b"", "connection to the node at .* failed"),
        (b"SSH-2.0\r\n\r\n", "connection to the node at .* failed"),
        (b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\n{", "connection to the node at .* failed"),
        (b"HTTP/1.1 302 Found\r\nlocation: /login\r\ncontent-length: 0\r\n\r\n", "HTTP 302"),
    ],
)
def test_an_async_client_names_what_a_server_did_wrong(response, message):
    """No error of the HTTP library reaches the application."""

    class Server(asyncio.Protocol):
        def connection_made(self, transport):
            self.transport = transport
            transports.append(transport)

        def data_received(self, data):
            if response is not None:
                self.transport.write(response)
                self.transport.close()

    transports = []

    async def main():
        async with await asyncio.get_running_loop().create_server(Server, "127.0.0.1", 0) as server:
            url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
            async with AsyncClient(
                url, timeout=10 if response is not None else 0.05, patience=0
            ) as client:
                with pytest.raises((Unavailable, UsageError), match=message):
                    await client.schedules()
            for transport in transports:
                transport.close()

    asyncio.run(main())


def test_an_async_client_takes_a_transport_of_httpx():
    """For the tests of applications."""
    transport = httpx2.MockTransport(lambda _: httpx2.Response(200, json={"schedules": []}))
    assert asyncio.run(AsyncClient(transport=transport).schedules()) == []


def test_a_failed_connect_to_a_unix_socket_leaves_no_socket_open(tmp_path, monkeypatch):
    """Not even while the caller keeps the error."""
    sockets = []

    class Tracked(socket.socket):
        def connect(self, address):
            if str(tmp_path) in str(address):
                sockets.append(self)
            super().connect(address)

    monkeypatch.setattr(socket, "socket", Tracked)
    with Client(f"unix:{tmp_path}/none", timeout=0.05) as client, pytest.raises(Unavailable):
        client.status()
    assert {each.fileno() for each in sockets} == {-1}


def test_a_wait_leaves_a_node_that_is_cut_off():
    """Such a node responds with an unconfirmed view."""
    ports = []

    def respond(request):
        ports.append(request.url.port)
        is_cut_off = request.url.port == 1
        status = "running" if is_cut_off else "completed"
        view = RunView(
            "r", "n", 1, status, 1, 1, 1, 1, 1, None, None, None, "", "", unconfirmed=is_cut_off
        )
        return httpx2.Response(200, content=to_json(view))

    urls = ["http://127.0.0.1:1", "http://127.0.0.1:2"]
    with Client(urls, transport=httpx2.MockTransport(respond)) as client:
        assert client.wait("r", 30).status == "completed"
    assert ports == [1, 2]
