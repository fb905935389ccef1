"""Topics through HTTP, gRPC, the commands, the console and the debugger, and on nodes that lack the application."""

import html
from pathlib import Path

import grpc
import httpx
import pytest

from raftoral import BlockingNode, InvalidInput, Registry, Unavailable
from raftoral.api import proto
from raftoral.cli import main
from raftoral.registry.apps import load_app
from raftoral.runtime.history.rhx import write_rhx
from tests.harness.bench.processes import free_port
from tests.repl.workbench import opened, typed
from tests.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("topics")]

APP = """
from dataclasses import dataclass
from raftoral import Flow, ReceiveSignal, Registry, Subscribe, Topic, Unsubscribe, durable

@dataclass(frozen=True)
class Paid:
    cents: int

PAID = Topic("paid", Paid)

@durable
def invoice(number: str) -> Flow[int]:
    yield from Subscribe(PAID, number)
    paid = yield from ReceiveSignal(PAID)
    yield from Unsubscribe(PAID, number)
    return paid.cents

registry = Registry.of(invoice)
"""
BILL = """
workflow bill version 1 (number: string) -> int {
  signal paid(cents: int)
  subscribe paid(number)
  await paid as payment
  unsubscribe paid(number)
  return payment.cents
}
"""
HOSTILE = "<script>alert(1)</script>"


@pytest.fixture(scope="module")
def app(tmp_path_factory):
    """The file of the application."""
    (file := tmp_path_factory.mktemp("invoices") / "invoice_desk.py").write_text(APP)
    return file


@pytest.fixture(scope="module")
def node(app):
    """A node that trusts no caller without a token."""
    anywhere = dict.fromkeys(("listen", "http", "grpc"), "127.0.0.1:0")
    with BlockingNode(load_app(str(app)), data=":memory:", groups=3, **anywhere) as made:
        yield made


def subscribed(node, run_id, key):
    """Start a run, and wait until it has subscribed."""
    node.start("invoice", key, id=run_id)
    until(lambda: node.show(run_id).events == 3)


def web(node, scopes):
    """Return an HTTP client with a new token."""
    headers = {"authorization": f"Bearer {node.create_token(scopes)}"}
    return httpx.Client(base_url=node.node.url, headers=headers, trust_env=False, timeout=60)


def test_http_publishes_with_the_scope_act_and_the_console_names_the_key(node):
    """The key stays text, and may be a number."""
    subscribed(node, "http", HOSTILE)
    path, body = "/v1/topics/paid/events", {"key": HOSTILE, "payload": {"cents": 5}, "id": "1"}
    with web(node, "read") as reader, web(node, "act") as actor:
        page = reader.get("/runs/http").raise_for_status().text
        assert (HOSTILE in page, f"{HOSTILE}</a>" in html.unescape(page)) == (False, True)
        assert reader.post(path, json=body).status_code == 403
        for wrong in ({"payload": {"cents": "many"}}, {"key": ""}, {"key": None}):
            assert actor.post(path, json=body | wrong).status_code == 400
        assert actor.post("/v1/topics/payed/events", json=body).status_code == 404
        actor.post(path, json=body).raise_for_status()
        actor.post(path, json=body | {"key": 7}).raise_for_status()
        assert "Keeps 1 event" in reader.get("/runs/topic.paid:7").text
        assert "topic.paid.event.PublishEventRequest" in reader.get("/openapi.json").text
    assert node.wait("http").result == 5


def test_grpc_publishes(node):
    """The payload is JSON text there."""
    subscribed(node, "grpc", "g")
    request, response = proto.message_classes("PublishEvent")
    metadata = [("authorization", f"Bearer {node.create_token('all')}")]
    with grpc.insecure_channel(node.node.grpc_address, [("grpc.enable_http_proxy", 0)]) as channel:
        path = "/raftoral.v1.Raftoral/PublishEvent"
        stub = channel.unary_unary(path, request.SerializeToString, response.FromString)
        event = request(topic="paid", key="g", payload_json='{"cents": 7}')
        stub(event, metadata=metadata, timeout=60)
    assert node.wait("grpc").result == 7


def test_the_commands_publish_and_show_and_bulk_actions_spare_the_keys(node, capsys, monkeypatch):
    """Lists and bulk actions take a key's run only by its name."""
    monkeypatch.setenv("RAFTORAL_TOKEN", node.create_token("all"))

    def command(*words):
        assert main([*words, "--node", node.node.url]) == 0
        return " ".join(capsys.readouterr().out.split())

    subscribed(node, "command", "c")
    assert "subscribed paid 'c'" in command("show", "command")
    assert "subscribers 1: command" in command("show", "topic.paid:c")
    assert "topic.paid" not in command("list")
    assert "topic.paid:c" in command("list", "--where", 'workflow == "topic.paid"')
    command("bulk", "terminate", "--where", 'status == "running"', "--yes")
    assert node.show("topic.paid:c").status == "running"
    command("publish", "paid", "c", "-p", '{"cents": 3}', "--id", "1")
    node.retry("command")
    assert node.wait("command").result == 3


@pytest.mark.parametrize("workflow", ["invoice", "bill"])
def test_the_debugger_opens_a_subscriber_and_records_a_test(
    node, app, tmp_path, monkeypatch, workflow
):
    """A new run there takes its events as signals."""
    monkeypatch.chdir(tmp_path)
    Path("bill.rwf").write_text(BILL)
    node.deploy(BILL)
    node.publish("paid", workflow, {"cents": 4})
    assert node.start_run(workflow, [workflow], id=workflow).result(60) == 4
    Path("run.rhx").write_bytes(write_rhx(node.history(workflow)))
    source = str(app) if workflow == "invoice" else "bill.rwf"
    payload = "Paid(4)" if workflow == "invoice" else "cents: 4"
    for start in (
        [f"open run.rhx on {source}"],
        [f'new {workflow}("x")', "continue", f"signal paid({payload})"],
    ):
        output = typed(opened(source, *start), "continue", f'record-test "paid {len(start)}"')
        assert "this test passes" in output, output


@pytest.mark.release
def test_a_node_without_the_application_forwards_events_and_refuses_what_nobody_can_check(
    app, tmp_path
):
    """It leads the group, since it has founded the cluster."""
    seed = f"127.0.0.1:{free_port()}"
    with (
        BlockingNode(Registry(), data=tmp_path / "bare", listen=seed, groups=1) as bare,
        BlockingNode(
            load_app(str(app)), data=tmp_path / "full", listen="127.0.0.1:0", join=[seed]
        ) as full,
    ):
        run = full.start("invoice", "k")
        until(lambda: full.show(run.id).events == 3)
        with pytest.raises(InvalidInput, match="topic paid takes"):
            bare.publish("paid", "k", {"cents": "many"}, id="1")
        bare.publish("paid", "k", {"cents": 2}, id="1")
        assert run.result(60) == 2
        del full.node.registry.workflows["topic.paid", 1]
        with pytest.raises(Unavailable, match="cannot be checked"):
            bare.publish("paid", "k", {"cents": "many"}, id="2")
