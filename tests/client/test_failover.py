"""Any response that is not a node's leads to the next URL."""

import asyncio

import httpx
import httpx2
import pytest

from raftoral import AsyncClient, Client, Unavailable, UnknownRun, UsageError, __version__
from raftoral.client.wire import TransportWire, parse_address
from raftoral.client.work_calls import WorkCalls

URLS = ["http://127.0.0.1:1", "http://127.0.0.1:2"]
OF_NODE = {"status_code": 404, "json": {"error": {"code": UnknownRun.code, "message": "no run"}}}
OF_PROXIES = [
    *({"status_code": each, "html": "<p>no"} for each in (200, 302, 403, 404, 413, 500, 520)),
    {"status_code": 404, "json": {"error": {"code": "NoBackend", "message": "none"}}},
]
CALLS = {
    "signal": lambda client: client.signal("r", "go"),
    "start": lambda client: client.start("order"),
    "watch": lambda client: anext(client.watch("r")),
    "backup": lambda client: anext(client.backup()),
}


def servers(requests, *responses):
    """Return a transport with one response for each URL."""

    def respond(request):
        requests.append(request)
        return httpx2.Response(**responses[request.url.port - 1])

    return httpx2.MockTransport(respond)


def requests_until(error, call, *responses):
    """Return the requests of a call that raises an error."""
    requests = []

    async def run():
        async with AsyncClient(URLS, transport=servers(requests, *responses)) as client:
            with pytest.raises(error):
                await CALLS[call](client)

    asyncio.run(run())
    return requests


@pytest.mark.parametrize("call", CALLS)
def test_the_same_request_goes_to_the_next_url(call):
    """It has the same ids, and names the library."""
    for response in OF_PROXIES:
        first, second = requests_until(UnknownRun, call, response, OF_NODE)
        assert (first.content, first.url.raw_path) == (second.content, second.url.raw_path)
        assert first.headers["user-agent"] == f"raftoral/{__version__}"


@pytest.mark.parametrize("call", CALLS)
def test_each_url_is_tried_once_and_a_nodes_error_is_final(call):
    """Wrong URLs are still a usage error."""
    assert len(requests_until(UsageError, call, *OF_PROXIES[2:4])) == 2
    assert len(requests_until(UnknownRun, call, OF_NODE, OF_NODE)) == 1


def test_a_worker_leaves_a_server_that_accepts_everything():
    """A default backend may respond with any JSON."""
    requests = []
    wire = TransportWire(servers(requests, {"status_code": 200, "json": {}}, OF_NODE))
    calls = WorkCalls([*map(parse_address, URLS)], wire, 3, {})
    for error in (Unavailable, UnknownRun):
        with pytest.raises(error):
            asyncio.run(calls(0, "nodes", b"", 0))


@pytest.mark.parametrize(
    ("outcome", "error", "text", "count"),
    [
        (500, UsageError, "HTTP 500", 1),
        (504, Unavailable, "may have had its effect", 1),
        (httpx2.ReadError("reset"), Unavailable, "may have had its effect", 1),
        (httpx2.ReadTimeout("late"), Unavailable, "may have had its effect", 1),
        (httpx2.ConnectError("refused"), UnknownRun, "no run", 2),
    ],
)
def test_a_retry_without_a_generation_is_resent_only_if_it_was_not_sent(
    outcome, error, text, count
):
    """The token cannot read the generation, and the node may have got the request."""
    posts = []

    def respond(request):
        if request.method == "GET":
            return httpx2.Response(403, json={"error": {"code": "forbidden", "message": "no read"}})
        posts.append(request)
        if len(posts) > 1:
            return httpx2.Response(**OF_NODE)
        if isinstance(outcome, Exception):
            raise outcome
        return httpx2.Response(outcome)

    client = AsyncClient(URLS, transport=httpx2.MockTransport(respond))
    with pytest.raises(error, match=text):
        asyncio.run(client.retry("r"))
    assert len(posts) == count


@pytest.mark.parametrize("kind", [Client, AsyncClient])
def test_a_transport_of_httpx_is_refused(kind):
    """It would fail on the requests of httpx2, without saying why."""
    with pytest.raises(UsageError, match=r"of httpx2, not httpx\.MockTransport"):
        kind(URLS, transport=httpx.MockTransport(print))


def test_a_folder_as_an_address_is_refused_with_the_name_of_the_real_socket():
    """A node listens on `node.sock` in its data folder."""
    with pytest.raises(UsageError, match=r"unix:data/node\.sock"):
        Client("data")
