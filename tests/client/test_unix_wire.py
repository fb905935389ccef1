"""A blocking caller on a Unix socket sends from its own thread."""

from __future__ import annotations

import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from tempfile import TemporaryDirectory

import pytest

from raftoral import Interceptor, NodeStopped
from raftoral.client.unix_wire import UnixWire
from raftoral.client.wire import Request, WireError, parse_address, run_blocking
from tests.api.paths import idle, member, mirror
from tests.waiting import until

OK = b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok"


@contextmanager
def scripted(*connections):
    """Yield a function that makes one request, and an event for each connection's end.

    The server sends each connection's responses, one for each request, and then closes it.
    """
    closed = [threading.Event() for _ in connections]

    def serve():
        for responses, event in zip(connections, closed, strict=True):
            with listener.accept()[0] as sock:
                for response in responses:
                    if sock.recv(4096) and response:
                        sock.sendall(response)
            event.set()

    async def exchange(body, read_timeout):
        response = await wire.send(address, Request("POST", "/", {}, body, 20, read_timeout))
        try:
            return response.status, await response.read()
        finally:
            await response.close()

    with TemporaryDirectory(dir="/tmp") as folder, socket.socket(socket.AF_UNIX) as listener:
        listener.bind(f"{folder}/s")
        listener.listen()
        wire = UnixWire([address := parse_address(f"unix:{folder}/s")])
        threading.Thread(target=serve, daemon=True).start()
        try:
            yield lambda body=b"", timeout=20: run_blocking(exchange(body, timeout)), closed
        finally:
            run_blocking(wire.close())


def test_a_connection_is_reused_until_the_node_closes_it():
    """That costs no error, which a request without an id could not survive."""
    with scripted([OK, OK], [OK]) as (request, closed):
        assert [request(), request()] == [(200, b"ok")] * 2
        assert closed[0].wait(20)
        assert request() == (200, b"ok")


@pytest.mark.parametrize("response", [b"", OK[:-1], b"SSH-2.0\r\n"])
def test_an_incomplete_response_is_a_broken_connection(response):
    """The next request gets a new one."""
    with scripted([response], [OK]) as (request, _):
        with pytest.raises(WireError) as raised:
            request()
        assert (raised.value.kind, request()) == ("broken", (200, b"ok"))


def test_a_late_response_reaches_no_later_request():
    """The connection is dropped after a timeout, as after Ctrl-C."""
    with scripted([b"", b""], [OK]) as (request, _):
        with pytest.raises(WireError) as raised:
            request(timeout=0.01)
        assert (raised.value.kind, request()) == ("timeout", (200, b"ok"))


def test_the_refusal_of_an_unread_body_arrives():
    """The node closes the connection while the client still writes."""
    with scripted([OK.replace(b"200", b"413")]) as (request, _):
        assert request(bytes(4_000_000)) == (413, b"ok")


@pytest.mark.long
def test_a_web_process_calls_in_its_thread_across_a_takeover_and_until_its_stop(tmp_path):
    """A wait that began before its own process became the node continues through the socket."""
    threads = []

    class Recording(Interceptor):
        @contextmanager
        def send(self, message):
            threads.append(threading.current_thread())
            yield

    with (
        ThreadPoolExecutor(2) as pool,
        member(tmp_path, [idle, mirror]) as node,
        member(tmp_path, [idle, mirror], interceptors=[Recording()]) as worker,
    ):
        first, second = worker.start(idle), worker.start(idle)
        assert threads == [threading.current_thread()] * 2
        results = [pool.submit(each.result) for each in (first, second)]
        until(lambda: len(worker.node._holder._wire._pool.busy) == 2)
        node.stop()
        until(lambda: worker.node._forward_to is None)
        first.signal("go", 1)
        assert results[0].result(20) == 1
        worker.stop()
        assert isinstance(results[1].exception(20), NodeStopped)
