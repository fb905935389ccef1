"""What a client makes of bytes that a network or a proxy has split, cut or replaced."""

from __future__ import annotations

import httpx
import pytest

from raftoral import Client
from raftoral.client import connection
from raftoral.client.wire import each
from raftoral.errors import LimitExceeded, Unavailable, UsageError
from raftoral.storage.backup import BackupWriter, Head

LINES = ["data: a\u2028b\u2029c\x85d\x0be\x0cf\x1cü", "", "id: 1", "", ""]


def client_of(respond, **options):
    """Return a client whose requests this function handles."""
    return Client("http://127.0.0.1:1", transport=httpx.MockTransport(respond), **options)


@pytest.mark.parametrize("end", ["\n", "\r", "\r\n"])
@pytest.mark.parametrize("size", [1, 2, 3, 1_000])
def test_only_cr_and_lf_end_a_line_of_a_stream(end, size):
    """Wherever the parts are split. A last line without an end was cut off, and is dropped."""
    data = ("".join(line + end for line in LINES) + "data: cut").encode()

    async def parts():
        for at in range(0, len(data), size):
            yield data[at : at + size]

    assert [*each(connection._lines(parts()))] == LINES


@pytest.mark.parametrize(
    "refusal",
    [
        httpx.Response(502, html="<h1>Bad Gateway</h1>"),
        httpx.Response(503),
        httpx.Response(504, json={"message": "Endpoint request timed out"}),
        httpx.Response(503, json={"error": {"code": 503, "message": "no healthy upstream"}}),
        httpx.Response(503, json={"error": {"code": "UpstreamDown", "message": "down"}}),
        httpx.Response(429, text="slow down"),
    ],
)
def test_a_client_retries_after_a_refusal_of_a_gateway(refusal):
    """Whatever its body is."""
    empty = httpx.Response(200, json={"schedules": []})
    responses = [empty, refusal, empty]
    with client_of(lambda _: responses.pop(0)) as client:
        assert client.schedules() == client.schedules() == []
    assert responses == []


@pytest.mark.parametrize(("status", "kind"), [(413, LimitExceeded), (403, UsageError)])
def test_another_refusal_names_its_status(status, kind):
    """And is not retried."""
    with (
        client_of(lambda _: httpx.Response(status, html="no")) as client,
        pytest.raises(kind, match=f"HTTP {status}"),
    ):
        client.schedules()


def test_a_backup_that_ends_early_is_an_error():
    """A proxy that speaks HTTP/1.0 to the node ends such a response as if it were whole."""
    writer = BackupWriter()
    whole = writer.head(Head("c", 1, 1)) + writer.chunk(b"x" * 100) + writer.end()
    with client_of(lambda _: httpx.Response(200, content=whole)) as client:
        assert b"".join(client.backup()) == whole
    for size in (0, 60, len(whole) - 37, len(whole) - 1):
        with (
            client_of(lambda _, size=size: httpx.Response(200, content=whole[:size])) as client,
            pytest.raises(Unavailable, match="before the end of the backup"),
        ):
            b"".join(client.backup())
