"""The table of clients, against the real libraries: the kind that each fault on the wire gets.

Each library is imported by its test, since some take seconds to load. All servers are on loopback.
"""

import asyncio
import json
import os
import select
import smtplib
import socket
import sqlite3
import ssl
import struct
import threading
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from functools import partial
from importlib import import_module

import pytest

from tests.replay.clients import kind_of, kinds_of, refusing

pytestmark = [pytest.mark.long]

PATIENT = 30


@pytest.fixture(autouse=True)
def _no_environment(monkeypatch):
    """Keep the clients from the machine's proxies, credentials and metadata services."""
    for name in [*os.environ]:
        if name.startswith(("AWS_", "OPENAI_", "ANTHROPIC_")) or name.lower().endswith("_proxy"):
            monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("AWS_CONFIG_FILE", os.devnull)
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", os.devnull)


@contextmanager
def listening(handle):
    """Yield the port of a server that calls ``handle`` with each connection and the listener."""

    def serve(connection):
        with connection, suppress(OSError):
            handle(connection, listener)

    def accept():
        with suppress(OSError):
            while True:
                threading.Thread(target=serve, args=[listener.accept()[0]], daemon=True).start()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=accept, daemon=True).start()
        yield listener.getsockname()[1]
        with suppress(OSError):
            listener.shutdown(socket.SHUT_RDWR)


# ------------------------------------------------------------------ HTTP
def _respond(connection, status, body, headers="Content-Type: application/json"):
    head = f"HTTP/1.1 {status} X\r\n{headers}\r\nConnection: close\r\nretry-after-ms: 1"
    connection.sendall(f"{head}\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode())


@contextmanager
def http_service(script, wrap=lambda connection: connection):
    """Yield the port of a service that treats its requests as the words of a script say, and repeats the last.

    After ``crash`` it refuses connections. ``303`` redirects to a port that refuses, and ``see`` to the service.
    """
    steps = script.split()

    def handle(plain, listener):
        with wrap(plain) as connection, connection.makefile("rb") as lines:
            head = b"".join(iter(lambda: lines.readline().strip(b"\r\n").lower(), b""))
            length = head.partition(b"content-length: ")[2]
            lines.read(int(length[: len(length) - len(length.lstrip(b"0123456789"))] or 0))
            step = steps.pop(0) if steps[1:] else steps[0]
            if step == "crash":
                listener.shutdown(socket.SHUT_RDWR)
            if step in ("reset", "crash"):
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            elif step in ("303", "see"):
                port = closed if step == "303" else listener.getsockname()[1]
                _respond(connection, 303, "", f"Location: http://127.0.0.1:{port}/")
            elif step == "garbage":
                connection.sendall(b"this is not HTTP\r\n\r\n")
            elif step == "damaged":
                os.write(connection.fileno(), b"\x17\x03\x03\x00\x20" + bytes(32))
            elif step == "cut":
                _respond(connection, 200, '{"id": ')
            elif step.endswith("_error"):
                event = json.dumps({"type": "error", "error": {"type": step, "message": "no"}})
                body = f"event: error\ndata: {event}\n\n"
                _respond(connection, 200, body, "Content-Type: text/event-stream")
            else:
                _respond(connection, step, json.dumps({"error": {"type": "x", "message": "no"}}))

    with refusing() as closed, listening(handle) as port:
        yield closed if script == "refused" else port


def kinds_by_script(client, scripts):
    """Return the kind of a client's error for each script."""
    kinds = {}
    for script in scripts:
        with http_service(script) as port:
            kinds[script] = kind_of(client, f"http://127.0.0.1:{port}")
    return kinds


def _by_httpx(url, name="httpx"):
    response = import_module(name).post(url, follow_redirects=True, timeout=PATIENT, verify=False)
    response.raise_for_status().json()


def _by_requests(url, retry=None, **options):
    import requests

    with requests.Session() as session:
        if retry is not None:
            session.mount("http://", requests.adapters.HTTPAdapter(max_retries=retry))
        response = session.put(url, timeout=PATIENT, **options)
        response.raise_for_status()
        response.json()


def _by_aiohttp(url, method="POST"):
    import aiohttp

    async def send():
        async with aiohttp.request(method, url, raise_for_status=True) as response:
            await response.json()

    asyncio.run(send())


def _by_urllib(url):
    try:
        urllib.request.build_opener().open(url, b"", PATIENT).close()
    except urllib.error.HTTPError as error:
        error.close()
        raise


ONE_REQUEST = {"reset": "lost", "400": "other", "401": "denied", "503": "lost"}
HTTP = {
    **ONE_REQUEST,
    "refused": "unsent",
    "429": "busy",
    "garbage": "lost",
    "cut": "lost",
    "303": "lost",
    "see 429": "lost",
    "see 404": "resend_denied",
    "see 400": "resend_denied",
}


@pytest.mark.parametrize(
    "client",
    [_by_httpx, partial(_by_httpx, name="httpx2"), _by_requests, _by_aiohttp, _by_urllib],
    ids=["httpx", "httpx2", "requests", "aiohttp", "urllib"],
)
def test_an_http_client_proves_a_refusal_unless_it_was_redirected(client):
    """Whatever keeps it from reading the response is lost. urllib leaves JSON to its caller."""
    expected = {key: kind for key, kind in HTTP.items() if (key, client) != ("cut", _by_urllib)}
    assert kinds_by_script(client, expected) == expected


def test_a_retry_adapter_hides_neither_the_status_nor_its_resend():
    """The last status is only in the text of its error."""
    from urllib3 import Retry

    retry = Retry(2, status_forcelist=[429, 503])
    expected = {"429": "lost", "503": "lost", "crash": "lost", "reset 408": "lost"}
    expected |= {"reset 412": "resend_denied", "412": "denied"}
    assert kinds_by_script(partial(_by_requests, retry=retry), expected) == expected


def test_aiohttp_repeats_a_put():
    """It does so once after a broken connection."""
    expected = {"crash": "lost", "refused": "unsent"}
    assert kinds_by_script(partial(_by_aiohttp, method="PUT"), expected) == expected


def test_a_library_that_passes_an_error_on_may_have_resent():
    """With ``reraise``, only the traceback shows it."""
    import tenacity

    retrying = tenacity.Retrying(stop=tenacity.stop_after_attempt(2), reraise=True)
    expected = {"crash": "lost", "reset 412": "resend_denied", "reset 400": "resend_refused"}
    assert kinds_by_script(partial(retrying, _by_httpx), expected) == expected
    once = tenacity.Retrying(stop=tenacity.stop_after_attempt(1), reraise=True)
    assert kinds_by_script(partial(once, _by_httpx), ["412"]) == {"412": "denied"}


def test_a_redirect_adds_doubt_only_after_a_request_that_can_work():
    """The redirect of a read is harmless."""
    import requests
    import tenacity

    def read(url):
        requests.get(url, timeout=PATIENT).raise_for_status()

    expected = {"see 404": "denied", "see 429": "busy", "303": "unsent"}
    assert kinds_by_script(read, expected) == expected
    retrying = tenacity.Retrying(stop=tenacity.stop_after_attempt(2), reraise=True)
    # Tenacity repeats a whole function, which may have done work before its GET.
    assert kinds_by_script(partial(retrying, read), ["404"]) == {"404": "resend_denied"}


def _unfollowed_by_httpx(method, url):
    import_module("httpx").request(method, url, timeout=PATIENT).raise_for_status()


def _unfollowed_by_urllib(method, url):
    handler = urllib.request.HTTPRedirectHandler()
    handler.redirect_request = lambda *_: None
    request = urllib.request.Request(url, method=method)
    try:
        urllib.request.build_opener(handler).open(request, timeout=PATIENT)
    except urllib.error.HTTPError as error:
        error.close()
        raise


@pytest.mark.parametrize("client", [_unfollowed_by_httpx, _unfollowed_by_urllib])
def test_a_redirect_that_is_not_followed_leaves_doubt_even_if_it_is_declared(client):
    """So it does if the activity reports it by an error of its own."""

    class Moved(Exception):
        pass

    def translating(url):
        try:
            client("POST", url)
        except Exception as error:
            raise Moved from error

    with http_service("see") as port:
        url = f"http://127.0.0.1:{port}"
        assert kinds_of(client, "POST", url) == kinds_of(translating, url) == ["resend_denied"] * 2
        assert kinds_of(client, "GET", url) == ["other"] * 2


@pytest.mark.parametrize("client", [_unfollowed_by_httpx, _unfollowed_by_urllib])
def test_the_cause_of_an_own_error_shows_the_method_of_its_redirect(client):
    """A cause with another status is that of another request."""

    class ApiError(Exception):
        def __init__(self, status_code):
            self.status_code = status_code

    def call(method, url, status):
        try:
            client(method, url)
        except Exception as error:
            raise ApiError(status) from error

    with http_service("see") as port:
        url = f"http://127.0.0.1:{port}"
        assert kinds_of(call, "GET", url, 303)[1] == "other"
        assert kinds_of(call, "POST", url, 303)[1] == "resend_denied"
        assert kinds_of(call, "GET", url, 301)[1] == "resend_denied"


def test_the_status_of_a_redirect_counts_on_an_error_of_the_application():
    """Its method is not known."""

    class ApiError(Exception):
        def __init__(self, status_code):
            self.status_code = status_code

    def call(status):
        raise ApiError(status)

    assert [kinds_of(call, status)[1] for status in (303, 400)] == ["resend_denied", "other"]


def test_a_second_provider_does_not_inherit_the_first_ones_refusal():
    """Its own error decides, but a response that the first has lost stays in doubt."""

    def fall_back(first, second):
        try:
            _by_requests(f"http://127.0.0.1:{first}")
        except OSError:
            _by_requests(f"http://127.0.0.1:{second}")

    expected = {("refused", "400"): "other", ("reset", "refused"): "lost"}
    expected["refused", "refused"] = "unsent"
    for (one, other), kind in expected.items():
        with http_service(one) as first, http_service(other) as second:
            assert kind_of(fall_back, first, second) == kind, (one, other)


# ------------------------------------------------------------------ SDKs
def _by_stripe(url, retries=1):
    import stripe

    http = stripe.RequestsClient()
    http._sleep_time_seconds = lambda *_: 0
    client = stripe.StripeClient(
        "sk_test_dummy", base_addresses={"api": url}, max_network_retries=retries, http_client=http
    )
    client.v1.payment_intents.create({"amount": 5, "currency": "eur"})


def _by_botocore(url, retries=1, verify=None, proxies=None):
    import botocore.config
    import botocore.session

    config = botocore.config.Config(retries={"total_max_attempts": 1 + retries}, proxies=proxies)
    keys = {"aws_access_key_id": "dummy", "aws_secret_access_key": "dummy"}
    client = botocore.session.get_session().create_client(
        "dynamodb", "eu-west-1", endpoint_url=url, config=config, verify=verify, **keys
    )
    with closing(client):
        client.delete_table(TableName="orders")


def _by_model(name, url, retries=1, stream=False):
    request = {"model": "m", "messages": [], "max_tokens": 1, "stream": stream}
    kind = getattr(import_module(name), {"openai": "OpenAI", "anthropic": "Anthropic"}[name])
    with kind(api_key="dummy", base_url=url, max_retries=retries) as client:
        client._calculate_retry_timeout = lambda *_, **__: 0
        response = (client.chat.completions if name == "openai" else client.messages).create(
            **request
        )
        if stream:
            list(response)


SDKS = {
    "stripe": (_by_stripe, {"refused": "lost", "429": "lost", "cut": "lost"}),
    "botocore": (_by_botocore, {"refused": "lost", "429": "busy"}),
    "openai": (partial(_by_model, "openai"), {"refused": "unsent", "429": "busy", "cut": "lost"}),
    "anthropic": (partial(_by_model, "anthropic"), {"refused": "unsent", "429": "busy", "cut": "lost"}),
}  # fmt: skip
"""Each SDK, with the kinds of its errors if its own retries are off."""


@pytest.mark.in_ci(1)
@pytest.mark.parametrize("name", SDKS)
def test_an_sdk_proves_a_refusal_only_by_its_count_of_resends(name):
    """A resend may follow a lost response. Without retries, that response is what the SDK reports."""
    client, own = SDKS[name]
    assert kinds_by_script(partial(client, retries=0), ONE_REQUEST | own) == ONE_REQUEST | own
    resent = dict.fromkeys(["crash", "reset 429"], "lost")
    if name != "stripe":  # It keeps no count, but sends an idempotency key of its own.
        resent |= {"reset 400": "resend_refused", "reset 412": "resend_denied"}
    assert kinds_by_script(client, resent) == resent


@pytest.mark.in_ci(1)
@pytest.mark.parametrize("name", ["openai", "anthropic", "botocore"])
def test_a_redirect_inside_an_sdk_leaves_doubt(name):
    """Botocore follows none, and the others report only what came after it."""
    expected = {"see 400": "resend_denied", "see 404": "resend_denied", "see": "resend_denied"}
    if name != "botocore":
        expected |= {"see 429": "lost", "303": "lost"}
    assert kinds_by_script(partial(SDKS[name][0], retries=0), expected) == expected


def test_a_response_that_botocore_cannot_parse_is_lost():
    """A gateway sends a page where the service would send XML."""
    import botocore.config
    import botocore.session

    def publish(url):
        config = botocore.config.Config(retries={"total_max_attempts": 1})
        keys = {"aws_access_key_id": "dummy", "aws_secret_access_key": "dummy"}
        session = botocore.session.get_session()
        with closing(
            session.create_client("sns", "eu-west-1", endpoint_url=url, config=config, **keys)
        ) as client:
            client.publish(TopicArn="topic", Message="text")

    assert kinds_by_script(publish, ["cut"]) == {"cut": "lost"}


@pytest.mark.parametrize(
    ("name", "event"), [("openai", "server_error"), ("anthropic", "overloaded_error")]
)
def test_an_error_event_in_a_stream_is_like_its_status(name, event):
    """The response itself has the status 200."""
    expected = {event: "lost", "invalid_request_error": "bug" if name == "openai" else "other"}
    assert kinds_by_script(partial(_by_model, name, stream=True), expected) == expected


@pytest.fixture
def certificate(tmp_path):
    """Return the file of a certificate for 127.0.0.1, which also has its key."""
    from datetime import UTC, datetime, timedelta
    from ipaddress import ip_address

    from cryptography import x509
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec

    key, now, day = ec.generate_private_key(ec.SECP256R1()), datetime.now(UTC), timedelta(days=1)
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "service")])
    names = x509.SubjectAlternativeName([x509.IPAddress(ip_address("127.0.0.1"))])
    draft = x509.CertificateBuilder(name, name, key.public_key(), 1, now - day, now + day)
    signed = draft.add_extension(names, critical=False).sign(key, hashes.SHA256())
    pem, plain = serialization.Encoding.PEM, serialization.NoEncryption()
    secret = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, plain)
    (tmp_path / "service.pem").write_bytes(signed.public_bytes(pem) + secret)
    return str(tmp_path / "service.pem")


def _tunnel(port, client, _listener):
    with client.makefile("rb", buffering=0) as lines:
        list(iter(lines.readline, b"\r\n"))
    with socket.create_connection(("127.0.0.1", port)) as server:
        client.sendall(b"HTTP/1.1 200 OK\r\n\r\n")
        while data := (source := select.select([client, server], [], [])[0][0]).recv(65536):
            (server if source is client else client).sendall(data)


@pytest.mark.parametrize(
    ("client", "refusal"),
    [(_by_requests, "unsent"), (partial(_by_botocore, retries=0), "lost")],
    ids=["requests", "botocore"],
)
def test_a_wrapper_does_not_overrule_a_lost_response(certificate, client, refusal):
    """Behind a proxy, the error has the class of a failure to reach that proxy."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate)

    def kind_through(proxy, port):
        options = {"verify": certificate, "proxies": {"https": f"http://127.0.0.1:{proxy}"}}
        return kind_of(partial(client, f"https://127.0.0.1:{port}", **options))

    for script in "reset", "damaged":
        with (
            http_service(script, partial(context.wrap_socket, server_side=True)) as port,
            listening(partial(_tunnel, port)) as proxy,
        ):
            assert kind_through(proxy, port) == "lost", script
    with refusing() as port:
        assert kind_through(port, port) == refusal


# ------------------------------------------------------------------ other protocols
def test_grpc_tells_its_own_limits_from_throttling():
    """A response that is too large follows the work, and a request that is too large never succeeds."""
    import grpc

    def handle(request, context):
        if request == b"trailers":
            context.set_trailing_metadata([("note", "x" * 100_000)])
        elif request != b"response":
            context.abort(grpc.StatusCode[request.decode()], "failed to connect to all addresses")
        return bytes(2000 if request == b"response" else 0)

    def limits(receive, send=-1):
        return [
            ("grpc.max_receive_message_length", receive),
            ("grpc.max_send_message_length", send),
        ]

    expected = {
        b"response": "lost",
        b"trailers": "lost",
        bytes(1500): "bug",
        bytes(3000): "bug",
        b"UNAVAILABLE": "lost",
    }
    expected |= {b"RESOURCE_EXHAUSTED": "busy", b"INTERNAL": "lost", b"NOT_FOUND": "denied"}
    expected |= {b"ABORTED": "conflict", b"INVALID_ARGUMENT": "other"}
    methods = {"charge": grpc.unary_unary_rpc_method_handler(handle)}
    handlers = [grpc.method_handlers_generic_handler("bank", methods)]
    with ThreadPoolExecutor(1) as threads:
        server = grpc.server(threads, handlers, options=limits(1000))
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        with grpc.insecure_channel(f"127.0.0.1:{port}", limits(1000, 2000)) as channel:
            call = channel.unary_unary("/bank/charge")
            seen = {request: kind_of(call, request, PATIENT) for request in expected}
        server.stop(0).wait()
    assert [*seen.values()] == [*expected.values()]


@pytest.mark.parametrize("name", ["redis", "valkey"])
def test_redis_and_valkey(name):
    """Their clients may resend a command, and a pipeline has executed its other commands."""

    def handle(reply, connection, _listener):
        with connection.makefile("rb") as lines:
            for count in lines:
                command = [lines.readline() for _ in range(2 * int(count[1:]))][1]
                if command.startswith(b"INCR") and not reply:
                    return
                text = f"-{reply} no" if command.startswith(b"INCR") else "+OK"
                connection.sendall(f"{text}\r\n".encode())

    def increment(port, *, in_pipeline=False):
        with import_module(name).from_url(f"redis://127.0.0.1:{port}?protocol=2") as client:
            if in_pipeline:
                client.pipeline(transaction=False).set("a", 1).incr("b").execute()
            client.incr("b")

    expected = dict.fromkeys(["BUSY", "CLUSTERDOWN", "LOADING", "READONLY", "TRYAGAIN"], "lost")
    for reply, kind in (expected | {"": "lost", "WRONGTYPE": "bug"}).items():
        with listening(partial(handle, reply)) as port:
            assert kind_of(increment, port) == kind, reply
    with listening(partial(handle, "TRYAGAIN")) as port:
        assert kind_of(partial(increment, port, in_pipeline=True)) == "bug"
    with refusing() as port:
        assert kind_of(increment, port) == "lost"


def test_pymongo():
    """It retries writes by itself."""
    import pymongo

    with refusing() as port, pymongo.MongoClient("127.0.0.1", port, timeoutMS=50) as client:
        assert kind_of(client.shop.orders.insert_one, {}) == "lost"


@pytest.mark.parametrize(
    ("command", "reply", "kind"),
    [
        (b"MAIL", b"421 too many messages", "unsent"),
        (b"RCPT", b"450 try again later", "unsent"),
        (b"RCPT", b"550 no such user", "bug"),
        (b"AUTH", b"454 try again later", "unsent"),
        (b"DATA", b"451 try again later", "unsent"),
        (b"DATA", b"nonsense", "lost"),
        (b"QUIT", b"421 closing", "bug"),
    ],
)
def test_smtplib(command, reply, kind):
    """A reply of 4xx is temporary, unless the server has accepted the mail before it."""
    usual = {b"EHLO": b"250-hello\r\n250 AUTH PLAIN", b"AUTH": b"235 ok", b"QUIT": b"221 bye"}

    def handle(connection, _listener):
        connection.sendall(b"220 ready\r\n")
        with connection.makefile("rb") as lines:
            for line in lines:
                if (word := line[:4].upper()) == b"DATA":
                    connection.sendall(b"354 go on\r\n")
                    list(iter(lines.readline, b".\r\n"))
                connection.sendall((usual | {command: reply}).get(word, b"250 ok") + b"\r\n")

    def send(port):
        with smtplib.SMTP("127.0.0.1", port, "shop.test", PATIENT) as server:
            server.login("shop", "dummy")
            server.sendmail("shop@shop.test", ["customer@shop.test"], "Your receipt")

    with listening(handle) as port:
        assert kind_of(send, port) == kind


def test_sqlite(tmp_path):
    """Another connection has the lock."""
    connect = partial(sqlite3.connect, tmp_path / "shop.db", timeout=0)
    with closing(connect()) as first, closing(connect()) as second:
        first.execute("begin immediate")
        assert kind_of(second.execute, "create table orders (id)") == "unsent"
        assert kind_of(first.execute, "select * from nothing") == "bug"
