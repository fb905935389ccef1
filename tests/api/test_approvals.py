"""Approvals through HTTP, gRPC, the commands, the console and the debugger, with the scopes of each."""

import html
import json
from pathlib import Path

import grpc
import httpx
import pytest

from raftoral import BlockingNode
from raftoral.api import proto
from raftoral.cli import main
from raftoral.registry.apps import load_app
from raftoral.runtime.history.rhx import write_rhx
from tests.repl.workbench import opened, typed
from tests.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("approvals")]

APP = """
from dataclasses import dataclass
from raftoral import Approval, Flow, Registry, activity, durable

@dataclass(frozen=True)
class Limit:
    euros: int
    reason: str = ""

@activity(idempotent=True)
def mail(approval_id: str) -> None:
    pass

@durable
def credit(customer: str) -> Flow[int]:
    return (yield from Approval("risk", {"customer": customer}, Limit).notify(mail)).euros

registry = Registry.of(credit)
"""
HOSTILE = "<script>alert(1)</script>"


@pytest.fixture(scope="module")
def app(tmp_path_factory):
    """The file of the application."""
    (file := tmp_path_factory.mktemp("credit") / "credit_desk.py").write_text(APP)
    return file


@pytest.fixture(scope="module")
def node(app):
    """A node that trusts no caller without a token."""
    anywhere = dict.fromkeys(("listen", "http", "grpc"), "127.0.0.1:0")
    with BlockingNode(load_app(str(app)), data=":memory:", groups=3, **anywhere) as made:
        yield made


def ask(node, run_id):
    """Start a run, and return its approval once it is notified."""
    node.start("credit", HOSTILE, id=run_id)
    until(lambda: node.show(run_id).events == 4)
    return node.show(run_id).approvals[0]


def web(node, scopes):
    """Return an HTTP client with a new token of Ann's."""
    token = node.create_token(scopes, name=f"ann-{len(node.tokens())}")
    headers = {"authorization": f"Bearer {token}"}
    return httpx.Client(base_url=node.node.url, headers=headers, trust_env=False, timeout=60)


def test_each_scope_permits_its_part(node):
    """The history has the token's name before the one that its service states."""
    approval = ask(node, "scopes")
    body = {"id": approval.id, "decision": {"euros": 5}, "by": "bob"}
    with web(node, "read") as reader, web(node, "act") as actor:
        paths = "/v1/approvals", "/v1/runs/scopes", "/approvals"
        for path in (
            *paths,
            f"/v1/approvals/show?id={approval.id}",
            f"/approvals?id={approval.id}",
        ):
            text = reader.get(path).raise_for_status().text
            assert ("risk" in text, "alert(1)" in text) == (True, False), path
        assert reader.post("/v1/approvals/decide", json=body).status_code == 403
        assert actor.get("/v1/approvals").status_code == 403
        assert actor.post("/v1/approvals/decide", json=body | {"decision": 5}).status_code == 400
        actor.post("/v1/approvals/decide", json=body).raise_for_status()
    node.wait("scopes")
    view = node.show("scopes")
    assert (view.result, view.actions[-1].by) == (5, "ann-1 for bob")


def test_the_console_builds_the_form_from_the_type(node):
    """The request stays text. Afterwards the page says what has become of the approval."""
    approval = ask(node, "console")
    with web(node, "all") as client:
        assert (
            f"/approvals?id={approval.id.replace(':', '%3A')}" in client.get("/runs/console").text
        )
        page = client.get("/approvals", params={"id": approval.id}).text
        assert HOSTILE not in page
        assert HOSTILE in html.unescape(page)
        assert all(f'data-name="decision.{name}"' in page for name in ("euros", "reason"))
        node.decide(approval.id, {"euros": 1}, by="cy")
        assert "was decided by cy" in client.get("/approvals", params={"id": approval.id}).text


def test_grpc_lists_and_decides(node):
    """Values are JSON text there."""
    approval = ask(node, "grpc")
    metadata = [("authorization", f"Bearer {node.create_token('all')}")]

    def call(method, **fields):
        request, response = proto.message_classes(method)
        path = f"/raftoral.v1.Raftoral/{method}"
        stub = channel.unary_unary(path, request.SerializeToString, response.FromString)
        return stub(request(**fields), metadata=metadata, timeout=60)

    with grpc.insecure_channel(node.node.grpc_address, [("grpc.enable_http_proxy", 0)]) as channel:
        [listed] = [each for each in call("ListApprovals").approvals if each.run == "grpc"]
        assert (listed.id, json.loads(listed.request_json)) == (approval.id, {"customer": HOSTILE})
        call("Decide", id=listed.id, decision_json='{"euros": 7}')
    assert node.wait("grpc").result == 7


def test_the_commands_page_through_all_groups(node, capsys, monkeypatch):
    """A list that is cut says how to continue."""
    monkeypatch.setenv("RAFTORAL_TOKEN", node.create_token("all"))
    ids = [ask(node, f"command-{number}").id for number in range(5)]

    def command(*words):
        return main([*words, "--node", node.node.url]), capsys.readouterr().out

    first = command("approvals", "--limit", "3")[1]
    rest = command("approvals", "--after", first.split()[-1])[1]
    lines = (first + rest).splitlines()
    assert [line.split()[0] for line in lines if line.startswith("command-")] == ids
    assert command("decide", ids[0], "--payload", '{"euros": 1, "other": 2}')[0]
    for each in ids:
        assert command("decide", each, "--payload", '{"euros": 1}')[0] == 0
    assert not {each["id"] for each in json.loads(command("approvals", "--json")[1])} & {*ids}


def test_the_debugger_answers_an_approval_and_records_a_test(node, app, tmp_path, monkeypatch):
    """An exported history replays, although it lacks the secret of the token."""
    monkeypatch.chdir(tmp_path)
    approval = ask(node, "debugged")
    Path("open.rhx").write_bytes(write_rhx(node.history("debugged")))
    node.terminate("debugged")
    for start in (
        [f"open open.rhx on {app}"],
        ['new credit("x")', "answer risk/~notify result = None"],
    ):
        session = opened(str(app), *start)
        output = typed(
            session, "continue", 'answer risk result = {"euros": 3}', 'record-test "granted"'
        )
        assert '"risk"' in output, output
        assert "this test passes" in output, output
    assert approval.name == "risk"
