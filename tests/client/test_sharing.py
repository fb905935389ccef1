"""One client, shared by forked processes and by several event loops."""

import asyncio
import json
import multiprocessing
import threading
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import httpx2
import pytest

from raftoral import AsyncClient, Client, UsageError
from raftoral.client.wire import iter_blocking, run_blocking

pytestmark = pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
forks = pytest.mark.skipif(
    "fork" not in multiprocessing.get_all_start_methods(), reason="needs fork"
)
LIMIT_S = 30


class Ports(BaseHTTPRequestHandler):
    """Responds with the caller's port, which identifies its connection."""

    protocol_version = "HTTP/1.1"

    def do_GET(self):
        """Respond at once, or hold the response until the test releases it."""
        body = json.dumps({"port": self.client_address[1]}).encode()
        self.send_response(200)
        if self.path == "/stream":
            self.end_headers()
            self.wfile.write(b"id: 1\ndata: " + body + b"\n\n")
            self.server.release.wait(LIMIT_S)
            self.close_connection = True
            return
        if self.path == "/held":
            self.server.arrived.set()
            self.server.release.wait(LIMIT_S)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        """Log nothing."""


@pytest.fixture
def server():
    """Serve `Ports` on loopback."""
    with ThreadingHTTPServer(("127.0.0.1", 0), Ports) as server:
        server.arrived, server.release = threading.Event(), threading.Event()
        server.url = f"http://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.release.set()
        server.shutdown()


async def port(http, path="/"):
    """Return the local port of the connection that a request used."""
    return (await http.request("GET", path))["port"]


def in_child(work):
    """Return what `work` returns or raises in a forked process."""
    context = multiprocessing.get_context("fork")
    outcome = context.SimpleQueue()

    def run():
        try:
            outcome.put(work())
        except Exception as error:
            outcome.put(repr(error))

    child = context.Process(target=run, daemon=True)
    child.start()
    child.join(LIMIT_S)
    assert child.exitcode == 0
    return outcome.get()


@pytest.mark.long
@forks
def test_a_forked_process_opens_and_keeps_its_own_connection(server):
    """The parent's connection stays usable, even if the child closes the client."""
    with Client(server.url) as client:
        ours = run_blocking(port(client.node.http))
        first, second = in_child(lambda: [run_blocking(port(client.node.http)) for _ in range(2)])
        assert first == second != ours
        assert in_child(client.close) is None
        assert run_blocking(port(client.node.http)) == ours


@forks
def test_a_stream_reconnects_in_a_forked_process(server):
    """It does not read the parent's socket."""
    with Client(server.url) as client:
        events = iter_blocking(client.node.http.stream("/stream"))
        ours = next(events)["port"]
        theirs = in_child(lambda: next(events)["port"])
        events.close()
    assert isinstance(theirs, int)
    assert theirs != ours


@pytest.mark.long
@forks
def test_forked_processes_generate_different_request_ids():
    """Otherwise a node would treat their requests as repeats of each other."""
    with Client() as client:
        unique = client.node._unique
        assert len({unique(), in_child(unique), in_child(unique), unique()}) == 4


@pytest.mark.long
@forks
def test_a_supplied_transport_is_refused_after_a_fork_only_if_it_was_used(server):
    """The client cannot create another one."""
    with Client(server.url, transport=httpx2.HTTPTransport()) as client:
        assert isinstance(in_child(lambda: run_blocking(port(client.node.http))), int)
        run_blocking(port(client.node.http))
        assert "before a fork" in in_child(lambda: run_blocking(port(client.node.http)))


@pytest.mark.long
@forks
def test_an_async_client_needs_a_new_loop_after_a_fork(server):
    """The inherited loop is refused, and the parent keeps its connection."""
    client = AsyncClient(server.url, patience=0)

    async def use_and_close():
        async with client:
            return await port(client.http)

    with asyncio.Runner() as runner:
        ours = runner.run(port(client.http))
        theirs = in_child(lambda: asyncio.run(use_and_close()))
        assert isinstance(theirs, int)
        assert theirs != ours
        assert runner.run(port(client.http)) == ours
        assert UsageError.__name__ in in_child(lambda: runner.run(port(client.http)))


@pytest.mark.parametrize("closes", [False, True])
def test_another_loop_does_not_end_a_request_in_flight(server, closes):
    """Not even if it closes the client."""
    client = AsyncClient(server.url, patience=0, timeout=LIMIT_S)

    async def held():
        async with asyncio.timeout(LIMIT_S):
            return await port(client.http), await port(client.http, "/held")

    async def other():
        found = await port(client.http)
        if closes:
            await client.close()
        return found

    with ThreadPoolExecutor(1) as threads:
        waiting = threads.submit(asyncio.run, held())
        assert server.arrived.wait(LIMIT_S)
        ours = asyncio.run(other())
        server.release.set()
        first, second = waiting.result()
    assert first == second != ours


def test_loops_that_have_ended_are_forgotten(server):
    """A loop for each call does not accumulate connections."""
    client = AsyncClient(server.url)
    for _ in range(10):
        asyncio.run(port(client.http))
    assert len(client.http._wire._pools) == 1
