"""One stream by every path, on a real node: its clients, HTTP, gRPC, `raftoral tail`, processes and backups."""

import asyncio
import json
from decimal import Decimal

import grpc
import httpx
import pytest

from raftoral import (
    AsyncClient,
    BlockingNode,
    Client,
    Compute,
    Forbidden,
    Money,
    Registry,
    UnknownRun,
    current_attempt,
    durable,
    emit,
)
from raftoral.api import proto
from raftoral.cli import main
from raftoral.runtime.history.rhx import write_rhx
from tests.restoring import restore_open
from tests.runtime.streams.talking import Usage, computed, read, speech, values
from tests.waiting import until

pytestmark = pytest.mark.processes

SAID = ["é\u2028\n", "", None, 2**62, 0.1, b"\0", Money(Decimal("1.10"), "EUR"), {"a": (1, 2)}]
AS_JSON = ["é\u2028\n", "", None, 2**62, 0.1, "AA==", "1.10EUR", {"a": [1, 2]}]


def stutter() -> None:
    """Emit text with a control character, fail once, and end with an object."""
    emit("Hel")
    if current_attempt().attempt == 1:
        raise ConnectionResetError
    emit("lo\x1b[2J")
    emit(Usage(2))


@durable
def stuttering():
    """Have two sources, of which the first starts again."""
    yield from Compute("talk", stutter).retry(2, first="1ms", only=ConnectionResetError)
    yield from Compute("end", emit, "bye")


def member(data, **options):
    """Return a node, or a web worker if another node has the folder."""
    registry, anywhere = Registry(workflows=[speech, computed, stuttering]), "127.0.0.1:0"
    return BlockingNode(
        registry, data=data, listen=anywhere, http=anywhere, groups=1, stop_grace=0, **options
    )


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    """The data folder of `node`."""
    return tmp_path_factory.mktemp("streams") / "data"


@pytest.fixture(scope="module")
def node(data):
    """A node with the completed run ``r``."""
    with member(data, grpc="127.0.0.1:0", activity_processes=1) as node:
        node.run(speech, SAID, id="r")
        yield node


@pytest.fixture(scope="module")
def token(node):
    """A token with just the scopes that reading needs."""
    return node.create_token(["read", "values"])


@pytest.mark.long
def test_nodes_clients_and_web_workers_read_the_same_items(node, data, token):
    """Values keep their types, and a reader that waits gets later items."""
    items = [*node.stream("r")]
    assert values(items) == SAID

    async def read_async():
        async with AsyncClient(node.url, token=token) as client:
            return await read(client, after=items[1].id)

    assert asyncio.run(read_async()) == items[2:]
    with Client(node.url, token=token) as client, member(data) as worker:
        assert worker.url.startswith("unix:")
        for number, caller in enumerate((node, client, worker)):
            assert [*caller.stream("r")] == items
            run = node.start(speech, ["a"], True, id=f"live-{number}")
            live = caller.stream(run.id)
            first = next(live)
            run.signal("more", "b")
            assert values([first, *live]) == ["a", "b"]
            assert values(run.stream(after=first.id, returns=str)) == ["b"]
            with pytest.raises(UnknownRun):
                next(caller.stream("absent"))


def _events(response):
    blocks = response.content.decode().removesuffix("\n\n").split("\n\n")
    return [dict(line.split(": ", 1) for line in block.split("\n")) for block in blocks]


@pytest.mark.long
def test_server_sent_events_continue_after_the_last_event_id(node, token):
    """The header wins against `after`, since a browser reconnects to the same URL."""
    with httpx.Client(base_url=node.url, headers={"authorization": f"Bearer {token}"}) as http:
        *events, end = _events(http.get("/v1/runs/r/stream"))
        assert end == {"event": "end", "data": "{}"}
        assert [json.loads(each["data"])["value"] for each in events] == AS_JSON
        assert json.loads(events[0]["data"]) == {
            "id": events[0]["id"],
            "value": SAID[0],
            "source": "0/say",
            "attempt": 1,
            "first": True,
            "missed": 0,
        }
        assert {each["event"] for each in events} == {"item"}
        path = f"/v1/runs/r/stream?after={events[0]['id']}"
        assert _events(http.get(path)) == [*events[1:], end]
        assert _events(http.get(path, headers={"last-event-id": events[4]["id"]})) == [
            *events[5:],
            end,
        ]
        refused = http.get(path, headers={"last-event-id": "0.7"})
        assert refused.status_code == 400
        assert "Last-Event-ID must be the id of an item" in refused.text
        assert http.get("/v1/runs/absent/stream").status_code == 404


def test_grpc_streams_the_items(node, token):
    """A value is JSON, also None."""
    ids = [item.id for item in node.stream("r")]
    request, response = proto.message_classes("ReadStream")
    with grpc.insecure_channel(node.grpc_address, [("grpc.enable_http_proxy", 0)]) as channel:
        call = channel.unary_stream(
            f"/{proto.SERVICE}/ReadStream", request.SerializeToString, response.FromString
        )
        metadata = [("authorization", f"Bearer {token}")]
        items = [*call(request(run="r", after=ids[0]), metadata=metadata, timeout=20)]
    assert [item.id for item in items] == ids[1:]
    assert [json.loads(item.value_json) for item in items] == AS_JSON[1:]


@pytest.mark.long
def test_reading_needs_the_scope_values(node):
    """The console offers the stream only to such a token."""
    for scopes in (["read"], ["values"], ["read", "values"]):
        token, may_read = node.create_token(scopes), len(scopes) == 2
        page = httpx.get(
            f"{node.url}/runs/r", headers={"authorization": f"Bearer {token}"}, timeout=60
        )
        assert ("/v1/runs/r/stream" in page.text) == may_read
        if not may_read:
            with Client(node.url, token=token) as client, pytest.raises(Forbidden):
                next(client.stream("r"))


def test_tail_prints_text_under_its_source(node, token, capsys, monkeypatch):
    """An item cannot control the terminal. With --json, each item is a line."""
    monkeypatch.setenv("RAFTORAL_TOKEN", token)
    node.start(stuttering, id="s")
    tail = ["tail", "s", "--node", node.url]
    assert main(tail) == 0
    assert capsys.readouterr().out.splitlines() == [
        *("-- 0/talk", "Hel"),
        *("-- 0/talk, attempt 2", r"Hello\x1b[2J", '{"tokens":2}'),
        *("-- 0/end", "bye"),
    ]
    ids = [item.id for item in node.stream("s")]
    assert main([*tail, "--after", ids[1]]) == 0
    assert capsys.readouterr().out.startswith("-- 0/talk, attempt 2, continued\nlo")
    assert main([*tail, "--after", ids[1], "--json"]) == 0
    assert [json.loads(line)["id"] for line in capsys.readouterr().out.splitlines()] == ids[2:]
    assert main([*tail, "--after", "7"]) != 0
    assert "after must be the id of an item" in capsys.readouterr().err


def test_an_activity_in_a_process_emits(node):
    """A thread that has outlived its job adds nothing to the stream of the process's next job."""
    for run in ("p1", "p2"):
        node.run(computed, [run, *SAID], id=run)
        items = [*node.stream(run)]
        assert values(items) == [run, *SAID]
        assert [item.first for item in items] == [True] + [False] * len(SAID)


def test_an_export_has_no_items(node):
    """They are not part of the history."""
    node.run(stuttering, id="exported")
    assert b"lo\x1b[2J" not in write_rhx(node.history("exported"))
    assert b"lo\x1b[2J" not in b"".join(node.history("exported").events)


@pytest.mark.long
def test_a_backup_has_the_stream_and_old_ids_read_from_its_start(tmp_path):
    """The lost cluster gave the next number to another item, so its reader must not skip the new one."""
    with member(tmp_path / "old") as old:
        run = old.start(speech, ["kept"], True, id="r")
        items = run.stream()
        next(items)
        (tmp_path / "backup").write_bytes(b"".join(old.backup()))
        run.signal("more", "lost")
        *_, lost = items
    restore_open(tmp_path / "backup", tmp_path / "new")
    with member(tmp_path / "new") as new:
        new.signal("r", "more", "new")
        until(lambda: new.show("r").park_code == "restored_repeat")
        new.resume("r")
        restored = [*new.stream("r", after=lost.id)]
    assert lost.value == "lost"
    assert {item.source: item.value for item in restored} == {"0/say": "kept", "0/more": "new"}
    assert (restored[0].value, restored[0].attempt) == ("kept", 1)
