"""Clients with extra headers, a forward proxy and a private certificate authority."""

import asyncio
import errno
import select
import shutil
import socket
import socketserver
import ssl
import threading
import traceback
from base64 import b64encode
from contextlib import ExitStack, contextmanager, suppress
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler
from types import SimpleNamespace

import httpx2
import pytest

from raftoral import AsyncClient, Client
from raftoral.client.network import _resolve_tls
from raftoral.errors import RaftoralError, Unavailable, UsageError
from raftoral.security import certificates
from tests.harness.bench.processes import free_port

SECRET = "hunter2"
CREDENTIALS = f"Basic {b64encode(f'ann:{SECRET}/'.encode()).decode()}"


class Handler(BaseHTTPRequestHandler):
    """A node without schedules, and a forward proxy that needs `CREDENTIALS`."""

    def do_GET(self):
        """Respond as a node, or as a proxy in front of one."""
        self.server.seen.append((self.path, {k.lower(): v for k, v in self.headers.items()}))
        if self.path.startswith("/") or self.is_authorized():
            self.respond(200, b'{"schedules": []}')

    def do_CONNECT(self):
        """Open a tunnel."""
        if not self.is_authorized():
            return
        self.server.seen.append((self.path, {}))
        self.send_response(200)
        self.end_headers()
        host, port = self.path.split(":")
        with socket.create_connection((host, int(port))) as far, suppress(OSError):
            other = {self.connection: far, far: self.connection}
            while data := (ready := select.select([*other], [], [])[0][0]).recv(65536):
                other[ready].sendall(data)

    def is_authorized(self):
        """Check the proxy's credentials, and respond with 407 if they are wrong."""
        if not (is_right := self.headers["proxy-authorization"] == CREDENTIALS):
            self.respond(407, b"")
        return is_right

    def respond(self, status, body):
        """Send a whole response."""
        self.send_response(status)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        """Log nothing."""


@contextmanager
def serving(context=None):
    """Run a `Handler` on a free port, with TLS if there is a context."""
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler) as server:
        server.seen, server.at = [], f"127.0.0.1:{server.server_address[1]}"
        if context is not None:
            server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield server
        finally:
            server.shutdown()


@pytest.fixture
def net(tmp_path, monkeypatch):
    """A plain server, and one with a certificate of a private authority."""
    for name in ("SSL_CERT_FILE", "SSL_CERT_DIR"):
        monkeypatch.delenv(name, raising=False)
    certificates.create_authority(tmp_path, "shop", datetime.now(UTC))
    files = certificates.issue(tmp_path, "n1", ["127.0.0.1"], datetime.now(UTC))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files / "node.crt", files / "node.key")
    with ExitStack() as stack:
        plain, tls = stack.enter_context(serving()), stack.enter_context(serving(context))
        yield SimpleNamespace(plain=plain, tls=tls, ca=str(files / "ca.crt"))


@pytest.fixture(params=["blocking", "async"])
def call(request):
    """A function that makes one request with either kind of client."""

    def blocking(url, **options):
        with Client(url, **options) as client:
            return client.schedules()

    async def awaiting(url, **options):
        async with AsyncClient(url, **options) as client:
            return await client.schedules()

    if request.param == "blocking":
        return blocking
    return lambda url, **options: asyncio.run(awaiting(url, **options))


def test_headers_come_from_the_argument_or_else_the_environment(net, call, monkeypatch):
    """They are sent beside the token, and HTTP_PROXY is ignored."""
    monkeypatch.setenv("RAFTORAL_HEADERS", "X-Key: a:b\n\nX-Team:  ops \n")
    monkeypatch.setenv("HTTP_PROXY", f"http://127.0.0.1:{free_port()}")
    call(f"http://{net.plain.at}", token="t")
    call(f"http://{net.plain.at}", headers={"Authorization": "Basic x"})
    (_, first), (_, second) = net.plain.seen
    assert (first["x-key"], first["x-team"], first["authorization"]) == ("a:b", "ops", "Bearer t")
    assert (second["authorization"], "x-key" in second) == ("Basic x", False)


@pytest.mark.sampled
def test_ssl_cert_file_adds_an_authority(net, call, monkeypatch):
    """A missing file is an error only for HTTPS."""
    with pytest.raises(Unavailable, match="SSL_CERT_FILE"):
        call(f"https://{net.tls.at}")
    monkeypatch.setenv("SSL_CERT_FILE", net.ca)
    assert call(f"https://{net.tls.at}") == []
    monkeypatch.setenv("SSL_CERT_FILE", net.ca + ".missing")
    with pytest.raises(UsageError, match=r"SSL_CERT_FILE.*missing"):
        call(f"https://{net.tls.at}")
    assert call(f"http://{net.plain.at}") == []


@pytest.mark.long
def test_a_proxy_forwards_http_and_tunnels_https(net, call, monkeypatch):
    """Its credentials never reach a node."""
    monkeypatch.setenv("SSL_CERT_FILE", net.ca)
    monkeypatch.setenv("RAFTORAL_PROXY", f"http://ann:{SECRET}%2F@{net.plain.at}")
    assert call(f"http://{net.tls.at}") == call(f"https://{net.tls.at}") == []
    assert call(f"https://{net.tls.at}", proxy="") == []
    by_header = {"proxy": f"http://{net.plain.at}", "headers": {"Proxy-Authorization": CREDENTIALS}}
    assert call(f"https://{net.tls.at}", **by_header) == []
    targets = [target for target, _ in net.plain.seen]
    assert targets == [f"http://{net.tls.at}/v1/schedules", net.tls.at, net.tls.at]
    assert ["proxy-authorization" in headers for _, headers in net.tls.seen] == [False] * 3


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_an_error_names_the_proxy_but_not_its_password(net, call, scheme):
    """For wrong credentials and for a proxy that is down."""
    for at, text in ((net.plain.at, "credentials"), (f"127.0.0.1:{free_port()}", "be reached")):
        with pytest.raises(RaftoralError, match=f"proxy http://{at}.*{text}") as raised:
            call(f"{scheme}://{net.tls.at}", proxy=f"http://ann:{SECRET}@{at}")
        assert SECRET not in "".join(traceback.format_exception(raised.value))


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"url": f"http://ann:{SECRET}@127.0.0.1:1"}, "denies access.*not sent"),
        ({"url": f"http://ann:{SECRET}/x@127.0.0.1:1"}, "not the URL"),
        ({"url": f"ann:{SECRET}@127.0.0.1:1"}, "not the URL"),
        ({"proxy": f"http://ann:{SECRET}@127.0.0.1:1"}, "either `proxy` or `transport`"),
        ({"proxy": f"socks5://ann:{SECRET}@127.0.0.1:1", "transport": None}, "must look like"),
        ({"proxy": f"http://ann:{SECRET}#@127.0.0.1:1", "transport": None}, "must look like"),
        ({"headers": {"X-Key": f"{SECRET}\r\nX-Other: 1"}}, "one line"),
        ({"headers": {f"X-Key: {SECRET}": ""}}, "invalid name"),
        ({"headers": f"X-Key: {SECRET}"}, "map names to values"),
        ({"headers": {"Content-Type": SECRET}}, "sets the header"),
        ({"headers": {"Authorization": SECRET}, "token": "t"}, "the token is sent"),
    ],
)
def test_bad_options_are_refused_without_quoting_secrets(options, text):
    """Neither the message nor the traceback has them."""
    denying = httpx2.MockTransport(lambda _: httpx2.Response(401))
    with pytest.raises(UsageError, match=text) as raised:
        Client(**{"transport": denying, **options}).schedules()
    assert SECRET not in "".join(traceback.format_exception(raised.value))


@pytest.fixture(params=["blocking", "async"])
def connect(request):
    """A function that makes a lasting client of either kind, and returns a function that calls it."""
    with ExitStack() as stack:
        run = stack.enter_context(asyncio.Runner()).run

        def lasting(url, **options):
            if request.param == "blocking":
                return stack.enter_context(Client(url, **options)).schedules
            client = AsyncClient(url, **options)
            stack.callback(lambda: run(client.close()))
            return lambda: run(client.schedules())

        yield lasting


def issued(folder, name="n1"):
    """Create a CA, and return the folder of a certificate from it."""
    certificates.create_authority(folder, "shop", datetime.now(UTC))
    return certificates.issue(folder, name, ["127.0.0.1"], datetime.now(UTC))


@pytest.mark.sampled
@pytest.mark.parametrize("source", ["tls", "SSL_CERT_FILE"])
def test_a_client_reads_its_authority_again(net, connect, source, tmp_path, monkeypatch):
    """It keeps the old one while the file is unusable, and its error names the file."""
    folder = issued(tmp_path / "other")
    monkeypatch.setenv("SSL_CERT_FILE", str(folder / "ca.crt"))
    call = connect(f"https://{net.tls.at}", tls=folder if source == "tls" else None, patience=0)
    (folder / "ca.crt").write_text("half of a file")
    with pytest.raises(Unavailable, match=r"TLS to .* failed.*other.*ca\.crt has its CA"):
        call()
    shutil.copy(net.ca, folder / "ca.crt")
    assert call() == []
    shutil.rmtree(folder)
    assert call() == []


def test_a_client_presents_its_renewed_certificate(connect, tmp_path):
    """The server refuses the first one only after the client has finished its handshake."""
    good, own = issued(tmp_path / "good"), issued(tmp_path / "own")
    shutil.copy(good / "ca.crt", own / "ca.crt")
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=good / "ca.crt")
    context.load_cert_chain(good / "node.crt", good / "node.key")
    context.verify_mode = ssl.CERT_REQUIRED
    with serving(context) as server:
        call = connect(f"https://{server.at}", tls=own, patience=30)
        shutil.copytree(good, own, dirs_exist_ok=True)
        assert call() == []


def test_a_client_keeps_a_certificate_whose_files_are_gone(tmp_path):
    """A program may delete its key once that is loaded."""
    folder = issued(tmp_path / "own")
    tls = _resolve_tls(folder, [])
    loaded = tls.context
    for name in ("node.key", "node.crt"):
        (folder / name).unlink()
        tls.reload()
        assert tls.context is loaded


def test_only_a_refused_connection_advises_to_start_a_node(net, connect, monkeypatch):
    """Any other failure names its cause."""
    with pytest.raises(Unavailable, match="Start one with"):
        connect(f"http://127.0.0.1:{free_port()}")()
    call = connect(f"http://{net.plain.at}")

    def fail(*_):
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr(socket.socket, "connect", fail)
    with pytest.raises(Unavailable, match=r"^cannot connect to .*Too many open files"):
        call()
