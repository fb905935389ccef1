"""Real clients against a server on loopback: which of their errors leave a step's outcome in doubt."""

import asyncio
import contextlib
import itertools
import socket
import struct
import sys
import threading
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from http import HTTPStatus
from types import SimpleNamespace

import grpc
import httpx
import pytest

from raftoral import Compute, Registry, Saga, WorkflowFailed, activity, durable
from raftoral.replay.errors.outcomes import (
    FAILED,
    INCONCLUSIVE,
    INDETERMINATE,
    UNKNOWN,
    UNREACHED,
    outcome_of,
)
from raftoral.testing.world import World

PATIENT, IMPATIENT = 30, 0.2


def _respond(connection, how):
    with connection, contextlib.suppress(OSError):
        connection.recv(65536)
        if how == "silent":
            while connection.recv(65536):
                pass
        elif how == "resets":
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        elif how == "breaks off":
            connection.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nhalf")
        elif how.isdigit():
            connection.sendall(f"HTTP/1.1 {how} No\r\nContent-Length: 0\r\n\r\n".encode())


@contextlib.contextmanager
def server(how):
    """Yield the port of a server that treats each request in that way."""

    def serve():
        with contextlib.suppress(OSError):
            while True:
                _respond(listener.accept()[0], how)

    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        if how != "refuses":
            listener.listen()
            threading.Thread(target=serve, daemon=True).start()
        yield listener.getsockname()[1]
        with contextlib.suppress(OSError):
            listener.shutdown(socket.SHUT_RDWR)


def _by_httpx(url, seconds):
    timeout = httpx.Timeout(PATIENT, read=seconds)
    httpx.post(url, timeout=timeout, trust_env=False, verify=False).raise_for_status()


def _by_async_httpx(url, seconds):
    async def post():
        timeout = httpx.Timeout(PATIENT, read=seconds)
        async with httpx.AsyncClient(timeout=timeout, trust_env=False, verify=False) as client:
            (await client.post(url)).raise_for_status()

    asyncio.run(post())


def _by_urllib(url, seconds):
    try:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(urllib.request.Request(url, method="POST"), timeout=seconds) as response:
            response.read()
    except urllib.error.HTTPError as error:
        error.close()
        raise


def _by_requests(url, seconds):
    with pytest.importorskip("requests").Session() as session:
        session.trust_env = False
        session.post(url, timeout=(PATIENT, seconds)).raise_for_status()


def _by_aiohttp(url, seconds):
    aiohttp = pytest.importorskip("aiohttp")

    async def post():
        timeout = aiohttp.ClientTimeout(sock_read=seconds)
        async with aiohttp.request("POST", url, timeout=timeout, raise_for_status=True) as response:
            await response.read()

    asyncio.run(post())


def _raised(function, *args):
    try:
        function(*args)
    except Exception as error:
        return error
    raise AssertionError("the call succeeded")


def _http_error(client, how):
    with server(how) as port:
        return _raised(
            client, f"http://127.0.0.1:{port}/", IMPATIENT if how == "silent" else PATIENT
        )


@pytest.mark.sampled
@pytest.mark.parametrize(
    "client", [_by_httpx, _by_async_httpx, _by_urllib, _by_requests, _by_aiohttp]
)
def test_http_clients(client):
    """Each client's errors are judged by what happened on the wire."""
    expected = {
        **dict.fromkeys(["silent", "hangs up", "resets", "breaks off", "502", "504"], UNKNOWN),
        **dict.fromkeys(["refuses", "429", "503"], UNREACHED),
        "402": FAILED,
        "500": INCONCLUSIVE,
    }
    assert {how: outcome_of(_http_error(client, how)) for how in expected} == expected


def test_a_timeout_in_the_tls_handshake_has_sent_no_request():
    """The socket's timeout below it does not count."""
    with server("silent") as port:
        error = _raised(
            lambda: httpx.post(f"https://127.0.0.1:{port}/", timeout=IMPATIENT, trust_env=False)
        )
    assert (type(error), outcome_of(error)) == (httpx.ConnectTimeout, UNREACHED)


def test_grpc():
    """A refusal, a deadline, a server that stops during the call, and one that is down."""

    def handle(request, context):
        if request == b"decline":
            context.abort(grpc.StatusCode.FAILED_PRECONDITION, "declined")
        over = threading.Event()
        if request == b"stop":
            service.stop(0)
        if context.add_callback(over.set):
            over.wait(PATIENT)
        return b""

    def call(port, request, seconds=PATIENT):
        with grpc.insecure_channel(f"127.0.0.1:{port}", [("grpc.enable_http_proxy", 0)]) as channel:
            return outcome_of(_raised(channel.unary_unary("/bank/charge"), request, seconds))

    methods = {"charge": grpc.unary_unary_rpc_method_handler(handle)}
    with ThreadPoolExecutor(3) as threads:
        service = grpc.server(threads, [grpc.method_handlers_generic_handler("bank", methods)])
        port = service.add_insecure_port("127.0.0.1:0")
        service.start()
        seen = [call(port, b"decline"), call(port, b"wait", IMPATIENT), call(port, b"stop")]
    with server("refuses") as port:
        assert [*seen, call(port, b"")] == [FAILED, UNKNOWN, UNKNOWN, UNKNOWN]


def _chain(outer, inner, how):
    def throw():
        try:
            raise inner  # noqa: TRY301
        except Exception as error:
            if how == "context":
                raise outer  # noqa: B904
            raise outer from (error if how == "cause" else None)

    return _raised(throw)


class Late(TimeoutError):
    """A timeout by its base."""


class LockTimeout(Exception):
    """A timeout by its name only."""


class Unsure(Exception):
    """States its outcome."""

    outcome = "unknown"


class Checked(Exception):
    """States its outcome, whatever caused it."""

    outcome = "failed"


@pytest.mark.parametrize(
    ("error", "outcome"),
    [
        (Late(), UNKNOWN),
        (LockTimeout(), FAILED),
        (Unsure(), UNKNOWN),
        (WorkflowFailed("Pending", "", {"outcome": "unknown"}), UNKNOWN),
        (_chain(ValueError(), httpx.ReadTimeout(""), "cause"), UNKNOWN),
        (_chain(ValueError(), httpx.ReadTimeout(""), "context"), UNKNOWN),
        (_chain(ValueError(), httpx.ReadTimeout(""), "suppressed"), FAILED),
        (_chain(Checked(), httpx.ReadTimeout(""), "cause"), FAILED),
        (_chain(httpx.ConnectError(""), httpx.ReadTimeout(""), "context"), UNKNOWN),
        (ExceptionGroup("", [httpx.ConnectError(""), ExceptionGroup("", [Late()])]), UNKNOWN),
        (ExceptionGroup("", [ValueError(), ConnectionRefusedError()]), UNREACHED),
    ],
)
def test_bases_causes_and_members(error, outcome):
    """An application's own error counts by what it derives from, wraps or states."""
    assert outcome_of(error) == outcome


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("attempts", "responses", "refunds"),
    [
        (1, ["hangs up", "ok"], 1),
        (1, ["hangs up", "refuses", "503", "ok"], 1),
        (2, ["hangs up", "refuses", "ok"], 1),
        (2, ["hangs up", "409", "500", "ok"], 1),
        (1, ["409"], 0),
        (1, ["hangs up", "402"], 0),
        (1, ["refuses"], 0),
    ],
)
def test_a_saga_refunds_a_charge_whose_response_was_lost(attempts, responses, refunds):
    """When its held run is cancelled, it asks again until the provider says which it was."""
    left, refunded = [*responses], []

    @activity("charge", idempotent=True)
    def charge() -> None:
        if (how := left.pop(0)) == "402":
            raise WorkflowFailed("Declined")
        if how != "ok":
            raise _http_error(_by_httpx, how)

    @activity("refund")
    def refund() -> None:
        refunded.append(1)

    charging = Compute("charge", charge).raises("Declined").retry(attempts)

    @durable
    def pay():
        yield from Saga(charging.compensate(refund))

    world = World(Registry(workflows=[pay], activities=[charge, refund]), real=True)
    world.start("pay")
    world.run()
    assert [each.in_doubt for each in world.holds()] == [len(responses) > 1]
    world.cancel("run")
    world.run()
    assert (world.status("run"), left, len(refunded)) == ("cancelled", [], refunds)


@pytest.mark.parametrize(
    ("file", "attributes", "outcome"),
    [
        ("site-packages/sdk", {"http_status": 504}, UNKNOWN),
        ("site-packages/sdk", {"status_code": 429}, UNREACHED),
        ("site-packages/sdk", {"status": 402}, FAILED),
        ("site-packages/sdk", {"status": "", "response": httpx.Response(502)}, UNKNOWN),
        ("site-packages/sdk", {"code": HTTPStatus.BAD_GATEWAY}, UNKNOWN),
        ("site-packages/sdk", {"code": 502}, FAILED),
        ("site-packages/starlette", {"status_code": 502}, FAILED),
        ("site-packages/stripe", {"http_status": 409}, INDETERMINATE),
        ("src/shop", {"status": 504}, FAILED),
    ],
)
def test_the_status_of_an_sdk_error_counts(file, attributes, outcome, monkeypatch):
    """That of a web framework's error, or of the application's own, was not received from a service."""
    module = f"{file.partition('/')[2]}.problems"
    monkeypatch.setitem(sys.modules, module, SimpleNamespace(__file__=f"/{file}/problems.py"))
    kind = type("StripeError", (Exception,), {"__module__": module, **attributes})
    assert outcome_of(_chain(ValueError(), kind(), "cause")) == outcome


@pytest.mark.in_ci(1)
@pytest.mark.long
@pytest.mark.parametrize("statuses", [[500], [503, 409]])
def test_a_saga_stops_asking_a_service_that_never_tells(statuses):
    """After a day, its question is held."""
    responses = itertools.chain([504], itertools.cycle(statuses))

    @activity("charge", idempotent=True)
    def charge() -> None:
        with urllib.error.HTTPError("/charges", next(responses), "", None, None) as error:
            raise error

    @durable
    def pay():
        yield from Saga(Compute("charge", charge).retry(1).compensate("refund"))

    world = World(Registry(workflows=[pay], activities=[charge]), real=True)
    world.start("pay")
    world.run()
    world.cancel("run")
    cancelled_at = world.clock
    world.run()
    assert [each.path for each in world.holds()] == ["undo/charge#outcome"]
    assert (world.clock - cancelled_at) // 3_600_000 == 24
