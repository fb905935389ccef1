"""A signal with start, by every path to a real node."""

import json
import logging

import grpc
import httpx
import pytest

from raftoral import BlockingNode, Client, Forbidden, ReceiveSignal, Registry, durable
from raftoral.api import proto
from raftoral.cli import main
from raftoral.replay import history as h
from raftoral.security.keys import create_ring
from tests.api.paths import Parcel

pytestmark = pytest.mark.processes

ANYWHERE = dict.fromkeys(("listen", "http", "grpc"), "127.0.0.1:0")


@durable
def note(parcel: Parcel):
    """Return the input with the payload of one signal."""
    return f"{parcel.sku} {(yield from ReceiveSignal('text', str))}"


def member(data, **options):
    """Return a node, or a worker of the node that has the folder."""
    registry = Registry(workflows=[note])
    return BlockingNode(registry, data=data, groups=1, stop_grace=0, **ANYWHERE, **options)


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    """Return the folder of the node."""
    return tmp_path_factory.mktemp("data")


@pytest.fixture(scope="module")
def node(data):
    """Run the node."""
    with member(data) as made:
        yield made


@pytest.mark.long
def test_every_path_starts_the_next_generation(node, data, monkeypatch, caplog):
    """The scope `act` is enough, and the audit log names the start."""
    token = node.create_token("act")
    headers = {"authorization": f"Bearer {token}"}
    monkeypatch.setenv("RAFTORAL_TOKEN", token)
    caplog.set_level(logging.INFO, "raftoral.audit")

    def by_http(text):
        body = {"payload": text, "start": "note", "input": [{"sku": text}], "queue": "q"}
        url = f"{node.url}/v1/runs/r/signals/text"
        httpx.post(url, json=body, headers=headers, trust_env=False).raise_for_status()

    def by_grpc(text):
        kind, _ = proto.message_classes("SignalWithStart")
        request = kind(run="r", name="text", start="note", version=1, payload_json=json.dumps(text))
        request.input_json = json.dumps([{"sku": text}])
        options = [("grpc.enable_http_proxy", 0)]
        with grpc.insecure_channel(node.node.grpc_address, options) as channel:
            call = channel.unary_unary(f"/{proto.PACKAGE}.Raftoral/SignalWithStart")
            call(request.SerializeToString(), metadata=[*headers.items()], timeout=60)

    def by_command_line(text):
        options = ["--start", "note", "--input", json.dumps([{"sku": text}]), "--node", node.url]
        assert main(["signal", "r", "text", "--payload", json.dumps(text), *options]) == 0

    def by(api):
        return lambda text: api.signal("r", "text", text, start=note, input=Parcel(text))

    node.set_queue("q", concurrency=1)
    with member(data) as worker, Client(node.url, token=token) as client:
        paths = [by(node), by(client), by(worker), by_http, by_grpc, by_command_line]
        for generation, send in enumerate(paths):
            send(f"n{generation}")
            view = node.wait("r", 60)
            assert (view.generation, view.result) == (generation, f"n{generation} n{generation}")
    assert "POST /v1/runs/r/signals/text (start note)" in [
        getattr(each, "what", "") for each in caplog.records
    ]


def test_the_start_has_its_own_grpc_method():
    """The released message of `Signal` keeps its fields."""
    plain, _ = proto.message_classes("Signal")
    assert {*plain.DESCRIPTOR.fields_by_name} == {"run", "name", "payload_json", "id", "by"}


def test_other_scopes_neither_start_nor_signal(node):
    """It needs what a start and a signal need."""
    with (
        Client(node.url, token=node.create_token("read,values,operate")) as client,
        pytest.raises(Forbidden),
    ):
        client.signal("other", "text", "x", start=note, input=Parcel("x"))


def test_the_command_line_refuses_options_without_a_start(capsys):
    """It does not contact a node."""
    assert main(["signal", "r", "text", "--queue", "q"]) == 2
    assert "need --start WORKFLOW" in capsys.readouterr().err


@pytest.mark.long
def test_a_plain_run_is_encrypted_from_its_first_restart(tmp_path):
    """Also if that restart takes over plain mail."""

    def is_encrypted(node, generation):
        view = node.history("r", generation=generation)
        assert h.decode(view.events[-1]).value == f"secret {generation}"
        assert b"secret" not in b"".join(view.stored)
        return bool(view.stored)

    with member(tmp_path / "data") as node:
        node.start(note, Parcel("secret"), id="r")
        node.pause("r")
    create_ring(tmp_path / "keys")
    with member(tmp_path / "data", encryption=tmp_path / "keys") as node:
        for text in "01":
            node.signal("r", "text", text, start=note, input=Parcel("secret"))
        node.resume("r")
        node.wait("r", 60)
        node.signal("r", "text", "2", start=note, input=Parcel("secret"))
        node.wait("r", 60)
        assert [is_encrypted(node, n) for n in range(3)] == [False, True, True]
