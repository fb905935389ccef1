"""An update with start that responds later, by every path to a real node."""

import json

import grpc
import httpx
import pytest

from raftoral import (
    BlockingNode,
    Client,
    RaftoralError,
    ReceiveSignal,
    Registry,
    Update,
    WorkflowFailed,
    durable,
)
from raftoral.api import proto
from raftoral.cli import main
from tests.restoring import restore_open

pytestmark = [pytest.mark.long, pytest.mark.processes]

ANYWHERE = dict.fromkeys(("listen", "http", "grpc"), "127.0.0.1:0")


@durable
def desk(mode: str):
    """Treat one update as the input says."""
    if mode == "run_ended":
        return
    ask = yield from Update("ask", int).later()
    if mode == "slow":
        yield from ReceiveSignal("go")
    if mode == "update_refused":
        yield from ask.refuse(WorkflowFailed("No"))
    elif mode != "unanswered":
        yield from ask.respond(ask.value + 1)


def member(data):
    """Return a node, or a web process of the node that has the folder."""
    return BlockingNode(Registry(workflows=[desk]), data=data, groups=1, stop_grace=0, **ANYWHERE)


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    """Return the folder of the node."""
    return tmp_path_factory.mktemp("data")


@pytest.fixture(scope="module")
def node(data):
    """Run the node."""
    with member(data) as made:
        yield made


def test_every_path_gives_every_outcome(node, data):
    """Each path returns the response, the code of the error, or "timeout"."""
    token = node.create_token("act,values")
    headers = {"authorization": f"Bearer {token}"}

    def by(api):
        def send(run, mode, wait, seconds):
            try:
                return api.update(
                    run, "ask", 1, id="u", start=desk, input=[mode], wait=wait, timeout=seconds
                )
            except RaftoralError as error:
                return error.code
            except TimeoutError:
                return "timeout"

        return send

    def by_http(run, mode, wait, seconds):
        body = {"payload": 1, "id": "u", "start": "desk", "input": [mode], "wait": wait}
        body["wait_ms"] = int(1000 * seconds)
        url = f"{node.url}/v1/runs/{run}/updates/ask"
        got = httpx.post(url, json=body, headers=headers, trust_env=False, timeout=60).json()
        if "error" in got:
            return got["error"]["code"]
        return got["value"] if got["answered"] else "timeout"

    def by_grpc(run, mode, wait, seconds):
        kind, result = proto.message_classes("UpdateWithOptions")
        request = kind(run=run, name="ask", id="u", start="desk", payload_json="1", wait=wait)
        request.input_json, request.wait_ms = json.dumps([mode]), int(1000 * seconds)
        options = [("grpc.enable_http_proxy", 0)]
        with grpc.insecure_channel(node.node.grpc_address, options) as channel:
            call = channel.unary_unary(f"/{proto.PACKAGE}.Raftoral/UpdateWithOptions")
            try:
                got = result.FromString(
                    call(request.SerializeToString(), metadata=[*headers.items()])
                )
            except grpc.RpcError as error:
                return dict(error.trailing_metadata())["raftoral-code"]
        return json.loads(got.value_json or "null") if got.answered else "timeout"

    with member(data) as web, Client(node.url, token=token) as client:
        for n, send in enumerate([by(node), by(client), by(web), by_http, by_grpc]):
            for code in "update_refused", "unanswered", "run_ended":
                assert send(f"{code}{n}", code, "response", 25) == code
            assert send(f"r{n}", "slow", "accepted", 25) is None
            assert send(f"r{n}", "slow", "response", 0.01) == "timeout"
            node.signal(f"r{n}", "go")
            assert send(f"r{n}", "slow", "response", 25) == 2


def test_the_command_line_gives_every_outcome(node, monkeypatch, capsys):
    """`show` and the console list an open update."""
    monkeypatch.setenv("RAFTORAL_TOKEN", token := node.create_token("all"))

    def cli(*words):
        return main([*words, "--node", node.url]), " ".join("".join(capsys.readouterr()).split())

    def send(mode, *options):
        start = "--start", "desk", "--input", json.dumps([mode])
        return cli("update", mode, "ask", "-p", "1", "--id", "u", *start, *options)

    assert send("slow", "--wait", "accepted") == (0, "")
    assert "open update ask (u)" in cli("show", "slow")[1]
    headers = {"authorization": f"Bearer {token}"}
    page = httpx.get(f"{node.url}/runs/slow", headers=headers, trust_env=False, timeout=60)
    assert "Open update: ask (u)" in page.text
    for (code, text), expected, words in [
        (send("update_refused"), 1, "No"),
        (send("unanswered"), 1, "did not respond: the run completed"),
        (send("run_ended"), 4, "without"),
        (send("slow", "--timeout", "0.01"), 1, "same id"),
        (send("slow", "--wait", "done"), 2, "accepted"),
    ]:
        assert (code, words in text) == (expected, True), text
    node.signal("slow", "go")
    assert send("slow") == (0, "2")
    stops = str(node.stops("slow", first=1, last=5))
    assert "The update ask was accepted" in stops
    assert "The response to ask was sent" in stops


def test_an_acceptance_needs_no_scope_for_values(node):
    """It reveals nothing of the run."""
    with Client(node.url, token=node.create_token("act")) as client:
        assert client.update("act", "ask", 1, start=desk, input=["slow"], wait="accepted") is None


@pytest.mark.release
def test_an_open_update_survives_a_restore(node, tmp_path):
    """Its id gives the response in the new cluster."""
    node.update("kept", "ask", 1, id="u", start=desk, input=["slow"], wait="accepted")
    (tmp_path / "backup").write_bytes(b"".join(node.backup()))
    restore_open(tmp_path / "backup", tmp_path / "new")
    with member(tmp_path / "new") as restored:
        assert restored.show("kept").open_updates == ["ask (u)"]
        restored.resume("kept")
        restored.signal("kept", "go")
        assert restored.update("kept", "ask", 1, id="u", timeout=60) == 2
