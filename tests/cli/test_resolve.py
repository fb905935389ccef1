"""Verdicts by the command line, HTTP, gRPC and the console, on a real node."""

import grpc
import httpx
import pytest
from sqlalchemy import create_engine, text

from raftoral import (
    BlockingNode,
    Client,
    Compute,
    Forbidden,
    Registry,
    RunHeld,
    UsageError,
    activity,
    workflow,
)
from raftoral.api import proto
from raftoral.cli import main
from raftoral.sqlalchemy import Transactions
from tests.runtime.control.hold_flows import CALLS, FAULTS, REGISTRY, many, pay, reset

pytestmark = pytest.mark.long


@pytest.fixture
def node(monkeypatch):
    """A node with the held runs ``bug``, ``lost`` and ``once``, whose faults have ended."""
    reset(bug="bug", lost="lost", once="lost")
    anywhere = dict.fromkeys(("listen", "http", "grpc"), "127.0.0.1:0")
    with BlockingNode(REGISTRY, trust="user", **anywhere) as made:
        monkeypatch.setenv("RAFTORAL_NODE", made.node.url)
        for name in FAULTS:
            with pytest.raises(RunHeld):
                made.run(pay, name, name, id=name)
        reset()
        yield made


def held(node):
    """Return the ids of the held runs."""
    return {run.id for run in node.list(where="held == true")}


def test_show_names_the_verdicts(node, capsys):
    """A wrong command changes nothing."""
    assert main(["show", "lost"]) == 0
    assert "raftoral resolve lost lost" in capsys.readouterr().out
    for wrong in (
        ["lost"],
        ["lost", "--again", "--fail"],
        ["lost", "--result", "1"],
        ["x", "--fail"],
    ):
        assert main(["resolve", "lost", *wrong]) != 0
    assert main(["resolve", "lost", "lost", "--result", '{"what": "é"}']) == 0
    assert (node.wait("lost").result, CALLS) == ("é", ["ship"])


@pytest.mark.parametrize(("verdict", "left"), [("--again", {"once"}), ("--fail", {"once", "lost"})])
def test_bulk_leaves_out_what_it_could_do_twice(node, verdict, left):
    """Those need a verdict each."""
    assert main(["bulk", "resolve", verdict, "--yes"]) == 0
    assert held(node) == left


def test_bulk_resolves_all_steps_of_a_run(node):
    """It has more of them than a list shows."""
    FAULTS.update({f"item{n}": "bug" for n in range(30)})
    with pytest.raises(RunHeld):
        node.run(many, 30, id="many")
    reset()
    assert main(["bulk", "resolve", "--again", "--where", 'id == "many"', "--yes"]) == 0
    assert node.wait("many", 60).status == "completed"


def test_other_paths_need_the_scope_of_retry(node):
    """The console offers the verdicts."""
    url, token = node.node.url, node.create_token(["read", "act"])
    with Client(url, token=node.create_token("read")) as reader, pytest.raises(Forbidden):
        reader.resolve("bug", "bug", "again")
    auth = {"authorization": f"Bearer {token}"}
    with httpx.Client(base_url=url, headers=auth, trust_env=False, timeout=60) as web:
        assert "It was not done" in web.get("/runs/lost").text
        body = {"step": "bug", "verdict": "again"}
        assert web.post("/v1/runs/bug/resolve", json=body).is_success
    request, _ = proto.message_classes("Resolve")
    with grpc.insecure_channel(node.node.grpc_address, [("grpc.enable_http_proxy", 0)]) as channel:
        call = channel.unary_unary(f"/{proto.SERVICE}/Resolve")
        message = request(run="lost", step="lost", verdict="fail")
        call(message.SerializeToString(), metadata=[*auth.items()])
    assert held(node) == {"once"}


def test_a_transactional_step_commits_once(tmp_path):
    """A timeout is retried, and a bug is held."""
    engine, errors = create_engine(f"sqlite:///{tmp_path}/db"), [KeyError(), TimeoutError()]
    sql = Transactions(engine)
    sql.create_table()
    with engine.begin() as connection:
        connection.execute(text("create table paid (n integer)"))

    @activity("insert")
    @sql.transactional
    def insert(connection) -> int:
        connection.execute(text("insert into paid values (1)"))
        if errors:
            raise errors.pop()
        return connection.execute(text("select count(*) from paid")).scalar_one()

    @workflow("book", version=1, edition=2)
    def book():
        return (yield from Compute("s", insert))

    registry = Registry(workflows=[book], activities=[insert])
    with BlockingNode(registry, listen="127.0.0.1:0") as node:
        with pytest.raises(RunHeld):
            node.run(book, id="r")
        assert [(each.error, each.in_doubt) for each in node.show("r").holds] == [
            ("KeyError", True)
        ]
        with pytest.raises(UsageError, match="transactional"):
            node.resolve("r", "s", "done", result=5)
        node.resolve("r", "s", "again")
        assert node.wait("r", 60).result == 1
    engine.dispose()
