"""Tunnels between peers: addresses, carriers, who may connect, and moving a cluster."""

import asyncio
import logging
import subprocess
import sys
from contextlib import suppress
from random import Random

import grpc
import pytest
from google.protobuf.wrappers_pb2 import BytesValue
from hyperframe.frame import GoAwayFrame
from websockets.asyncio.client import connect
from websockets.frames import Frame as WebSocketFrame
from websockets.frames import Opcode

from raftoral import Node
from raftoral.errors import Unavailable, UsageError
from raftoral.runtime.config import NodeConfig
from raftoral.security.tls import TlsFiles
from raftoral.transport import connection
from raftoral.transport.addresses import split_address, split_peer
from raftoral.transport.frame import Frame, Kind, encode, frame_of
from raftoral.transport.tunnels.tunnel import load_scheme
from tests.harness.bench import app
from tests.harness.bench.processes import free_port
from tests.security.sites import whole
from tests.transport.greetings import greeting
from tests.transport.transport import ONE, THREE, TWO, on
from tests.waiting import until_async

HELLO = encode(frame_of(Kind.HELLO, 1, "c", 3, "n3", 0))
each_carrier = pytest.mark.parametrize("scheme", ["http", "grpc"])


# ------------------------------------------------------------------ addresses
@pytest.mark.parametrize(
    ("address", "expected"),
    [
        ("https://edge.example/peers/n-1", ("edge.example", 443)),
        ("grpc://n_1.svc.", ("n_1.svc.", 80)),
        ("grpcs://[::1]:8443/a.B/C", ("::1", 8443)),
        ("http:7400", ("http", 7400)),
    ],
)
def test_the_host_and_port_of_an_address(address, expected):
    """A URL has its scheme's default port."""
    assert split_peer(address) == expected


@pytest.mark.parametrize(
    "url",
    [
        *("https://", "http://a:0", "http://a:b", "http://a..b", "http://[a:b]", "http://ä/"),
        *("wss://a/b", "HTTP://a:1", "http://a/b c", "http://a/b\r\nX: y", "http://a/" + "b" * 200),
        *("https://me:secret@a/b", "https://a/b?key=secret"),
    ],
)
def test_a_malformed_url_is_refused_without_its_secrets(url):
    """As a node's own address and as a seed."""
    for options in {"advertise": url}, {"join": (url,)}:
        with pytest.raises(UsageError, match="not a valid URL of a peer") as caught:
            NodeConfig(insecure=True, **options).checked()
        assert "secret" not in str(caught.value)


def test_a_url_needs_certificates_even_on_loopback():
    """The proxy hides which user is calling."""
    url, files = "http://127.0.0.1:1/n", TlsFiles("ca", "cert", "key")
    NodeConfig(advertise=url, tls=files).checked()
    for options in {}, {"tls": files, "tls_mode": "prefer"}:
        with pytest.raises(UsageError, match="could act as a node"):
            NodeConfig(advertise=url, **options).checked()


# ------------------------------------------------------------------ carriers
@each_carrier
def test_a_carrier_delivers_every_byte_however_it_is_split(scheme):
    """Also at the limits of the length fields, and just before the end of the stream."""
    kind, random = load_scheme(scheme).carrier, Random(1)
    dialler, listener = kind(f"{scheme}://127.0.0.1:1"), kind(None)
    listener.receive(dialler.outgoing())
    sent = wire = received = b""
    for size in (1, 125, 126, 127, 128, 129, 16_375, 16_376, 16_377, 16_384, 16_385, 100_000):
        listener.pending += (payload := random.randbytes(size))
        sent, wire = sent + payload, wire + listener.outgoing()
    listener.finish()
    wire += listener.outgoing()
    while wire:
        assert not dialler.end_reason
        size = random.choice((1, 7, 20_000))
        received, wire = received + dialler.receive(wire[:size]), wire[size:]
    assert received == sent
    assert dialler.end_reason


@pytest.mark.parametrize(
    ("to_dialler", "last_stream", "error", "continues"),
    [
        (True, 1, 0, True),
        (True, 2**31 - 1, 0, True),
        (True, 0, 0, False),
        (True, 1, 11, False),
        (False, 0, 0, True),
        (False, 0, 2, False),
    ],
)
def test_a_goaway_ends_only_a_stream_that_it_has_not_accepted(
    to_dialler, last_stream, error, continues
):
    """A proxy sends a graceful one when it reloads, or at its limit of requests for a connection."""
    kind = load_scheme("grpc").carrier
    dialler, listener = kind("grpc://127.0.0.1:1"), kind(None)
    listener.receive(dialler.outgoing())
    dialler.receive(listener.outgoing())
    sender, receiver = (listener, dialler) if to_dialler else (dialler, listener)
    sender.pending += b"after"
    wire = GoAwayFrame(0, last_stream, error).serialize() + sender.outgoing()
    received = b"".join(receiver.receive(wire[at : at + 5]) for at in range(0, len(wire), 5))
    assert (received == b"after", not receiver.end_reason) == (continues, continues)
    receiver.pending += b"reply"
    assert (sender.receive(receiver.outgoing()) == b"reply") == continues


@pytest.mark.long
@each_carrier
def test_damaged_input_raises_nothing(scheme):
    """A carrier reports errors only in `end_reason`."""
    kind, random, ended = load_scheme(scheme).carrier, Random(1), 0
    for _ in range(300):
        sender, receiver = kind(f"{scheme}://127.0.0.1:1"), kind(None)
        for _ in range(random.randrange(3)):
            receiver.receive(sender.outgoing())
            sender, receiver = receiver, sender
        sender.pending += HELLO
        data = bytearray(sender.outgoing())
        data[random.randrange(len(data))] = random.randrange(256)
        receiver.receive(bytes(data))
        receiver.pending += HELLO
        receiver.outgoing()
        receiver.finish()
        ended += bool(receiver.end_reason)
    assert ended > 20


# ------------------------------------------------------------------ who may connect
def _request(scheme, payload=b""):
    """Return the start of a tunnel with a payload, from a caller that waits for no response."""
    carrier = load_scheme(scheme).carrier(f"{scheme}://127.0.0.1:1")
    carrier.pending += payload
    message = WebSocketFrame(Opcode.BINARY, payload).serialize(mask=True)
    return carrier.outgoing() + (message if scheme == "http" and payload else b"")


def _grpc_data(data):
    return _request("grpc") + len(data).to_bytes(3) + b"\0\0\0\0\0\1" + data


BAD_REQUESTS = {
    "no upgrade": b"GET / HTTP/1.1\r\nHost: a\r\n\r\n",
    "a post": b"POST / HTTP/1.1\r\nHost: a\r\n\r\n",
    "an origin": _request("http", HELLO).replace(b"\r\n", b"\r\nOrigin: null\r\n", 1),
    "a long line": b"GET /" + b"a" * 20_000,
    "many headers": b"GET / HTTP/1.1\r\n" + (b"A: " + b"a" * 1_000 + b"\r\n") * 70,
    "a large message": _request("http", bytes(20_000)),
    "a large gRPC message": _grpc_data(b"\0\x7f\0\0\0"),
    "a compressed gRPC message": _grpc_data(b"\1\0\0\0\3\x0a\1\0"),
    "no hello": _request("http", encode(frame_of(Kind.BEAT, 1))),
    "no gRPC hello": _request("grpc", encode(frame_of(Kind.BEAT, 1))),
    "unfinished": b"GET / HT",
    "unfinished preface": b"PRI * ",
    "unfinished WebSocket": _request("http"),
    "unfinished gRPC": _request("grpc"),
}


@pytest.mark.sampled
@pytest.mark.parametrize("name", BAD_REQUESTS)
def test_a_bad_request_is_closed_and_reaches_no_group(name, monkeypatch, caplog):
    """Only an unfinished one waits for the timeout."""
    monkeypatch.setattr(connection, "HANDSHAKE_TIMEOUT_S", 0.02 if "unfinished" in name else 3_600)

    async def test(cluster):
        one = await cluster.add(1)
        reader, writer = await asyncio.open_connection(*split_address(one.transport.address))
        writer.write(BAD_REQUESTS[name])
        with suppress(ConnectionResetError):
            async with asyncio.timeout(30):
                await reader.read()
        writer.close()
        assert (one.ups, one.frames, one.transport._all) == ([], [], set())
        assert one.transport.refusals or "unfinished" in name

    on("http", test)
    assert not [each for each in caplog.records if each.levelno >= logging.ERROR]


@each_carrier
def test_a_node_without_a_url_accepts_no_tunnel(scheme):
    """The caller is told what the URL must lead to."""

    async def test(cluster):
        one, two = await cluster.add(1), await cluster.add(2)
        with pytest.raises(Unavailable, match="whose --advertise is a URL"):
            await two.transport.call(f"{scheme}://{one.transport.address}", "m", None, 30)

    on("tcp", test)


def test_grpcio_can_call_the_stream_but_not_with_an_origin():
    """So the stream is real gRPC."""

    async def test(cluster):
        one = await cluster.add(1)
        options = [("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1)]

        async def greet(*metadata):
            async with grpc.aio.insecure_channel(one.transport.address, options) as channel:
                codec = BytesValue.SerializeToString, BytesValue.FromString
                call = channel.stream_stream("/raftoral.Peer/Connect", *codec)(metadata=metadata)
                await call.write(BytesValue(value=greeting(3)))
                return (await call.read()).value

        with pytest.raises((grpc.RpcError, asyncio.InvalidStateError)):
            await greet(("origin", "null"))
        assert "Origin" in one.transport.refusals["127.0.0.1"]
        assert b"n1" in await greet()
        assert one.ups == [THREE]

    on("grpc", test)


# ------------------------------------------------------------------ failure detection
def test_the_ping_of_a_proxy_is_no_sign_of_life():
    """Otherwise a frozen node would keep its runs."""

    async def test(cluster):
        one, signs = await cluster.add(1), []
        one.transport.on_partial_frame = lambda *sign: signs.append(sign)
        async with connect(f"ws://{one.transport.address}", proxy=None) as stream:
            await stream.send(greeting(3))
            assert b"n1" in await stream.recv()
            await (await stream.ping())
        assert (one.ups, signs) == ([THREE], [])

    on("http", test)


@each_carrier
def test_a_refusing_url_does_not_show_that_a_node_has_ended(scheme):
    """The refusal is the proxy's."""

    async def test(cluster):
        three, address = (await cluster.add(3)).transport, f"127.0.0.1:{free_port()}"
        three.set_peers({ONE: f"{scheme}://{address}", TWO: address})
        await until_async(lambda: len(three.refusals) == 2)
        assert (three.is_refused(ONE), three.is_refused(TWO)) == (False, True)

    on(scheme, test)


@pytest.mark.sampled
@each_carrier
def test_a_full_tunnel_refuses_frames_and_then_delivers_the_rest(scheme):
    """Its buffers are bounded while the peer reads nothing."""

    async def test(cluster):
        one, two = await cluster.pair()
        frame, count = Frame(Kind.PROPOSE, 0, [bytes(500_000)]), 0
        while one.transport.send(TWO, frame):
            one.transport.flush()
            count += 1
            assert count < 200
        await until_async(lambda: len(two.frames) == count)

    on(scheme, test)


# ------------------------------------------------------------------ whole nodes
class Site:
    """Three nodes that restart with other addresses."""

    def __init__(self, folder):
        self.folder, self.nodes = folder, {}
        self.listen = [f"127.0.0.1:{free_port()}" for _ in range(3)]

    async def start(self, n, scheme=""):
        """Start or restart a node."""
        if n in self.nodes:
            await self.nodes[n].stop()
        self.nodes[n] = node = Node(
            app.registry,
            data=self.folder / str(n),
            listen=self.listen[n],
            advertise=scheme + self.listen[n],
            join=self.listen[:n],
            groups=1,
            insecure=True,
        )
        await node.start()
        return node

    def run(self, story):
        """Run a story, and stop the nodes."""

        async def main():
            try:
                await story(self)
            finally:
                await asyncio.gather(*(node.stop() for node in self.nodes.values()))

        asyncio.run(main())


@pytest.mark.release
def test_a_live_cluster_moves_to_urls_and_back(tmp_path):
    """Node by node, while a run waits."""

    async def story(site):
        for n in range(3):
            node = await site.start(n)
        await whole(node, 3)
        await node.start_run(app.doze, "1h", id="waits")
        for step, scheme in enumerate(("http://", "grpc://", "http://", "", "", "")):
            node = await site.start(n := step % 3, scheme)
            await whole(node, 3)
            assert await node.run(app.ten, step) == 45 + step
            assert (await node.nodes())[n].address == scheme + site.listen[n]
        await node.signal("waits", "wake", "up")
        assert (await node.wait("waits")).result == "up"

    Site(tmp_path).run(story)


@pytest.mark.long
def test_a_node_without_urls_imports_no_carrier():
    """The feature costs nothing while it is unused."""
    program = """
import sys, raftoral
with raftoral.BlockingNode(raftoral.Registry(), data=":memory:", listen="127.0.0.1:0", http="127.0.0.1:0", groups=1):
    assert not {"h2", "websockets"} & {*sys.modules}
"""
    subprocess.run([sys.executable, "-c", program], check=True)
