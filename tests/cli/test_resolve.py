"""Verdicts by the command line, HTTP, gRPC and the console, on a real node."""

import re
import shlex
from dataclasses import replace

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
    durable,
)
from raftoral.api import proto
from raftoral.cli import main
from raftoral.console import actions
from raftoral.interface.explanations import cause_line
from raftoral.runtime.visibility import counts
from raftoral.sqlalchemy import Transactions
from tests.advice.following import cli, follow
from tests.runtime.control.hold_flows import CALLS, FAULTS, REGISTRY, many, pay, reset

pytestmark = pytest.mark.long


@pytest.fixture
def node(monkeypatch):
    """A node with the held runs ``bug``, ``lost`` and ``once``, whose faults have ended."""
    reset(bug="bug", lost="lost", once="lost")
    anywhere = dict.fromkeys(("listen", "http", "grpc"), "127.0.0.1:0")
    with BlockingNode(REGISTRY, data=":memory:", trust="user", **anywhere) as made:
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
    shown = " ".join(capsys.readouterr().out.split())
    assert "raftoral resolve lost lost" in shown
    assert "held because its activity is not `idempotent`" in shown
    for wrong in (
        ["lost"],
        ["lost", "--again", "--fail"],
        ["lost", "--result", "1"],
        ["x", "--fail"],
    ):
        assert main(["resolve", "lost", *wrong]) != 0
    assert main(["resolve", "lost", "lost", "--result", '{"what": "é"}']) == 0
    assert (node.wait("lost").result, CALLS) == ("é", ["ship"])


@pytest.mark.parametrize(
    ("verdict", "left"),
    [
        ("--again", {"lost", "once"}),
        ("--again --in-doubt", {"once", "bug"}),
        ("--fail", {"lost", "once", "keyed"}),
    ],
)
def test_bulk_leaves_out_what_it_could_do_twice(node, verdict, left, capsys):
    """An idempotent step may be repeated, whatever its outcome."""
    FAULTS.update(keyed="lost")
    with pytest.raises(RunHeld):
        node.run(pay, "keyed retry", "keyed", id="keyed")
    reset()
    assert main(["bulk", "resolve", *verdict.split(), "--yes"]) == 0
    assert held(node) == left
    assert ("add --in-doubt" in capsys.readouterr().out) == ("-in-doubt" not in verdict)


def test_bulk_closes_the_entries_of_steps_that_have_ended_in_doubt(node):
    """One with ``at_most_once`` needs its own verdict."""
    for run in ("lost", "once"):
        node.cancel(run)
        assert node.wait(run, 60).holds[0].ended
    said = cli("bulk resolve --fail --in-doubt --yes")
    assert [len(node.show(run).holds) for run in ("lost", "once")] == [0, 1]
    follow(said, "cli/runs/bulk_resolve.py: resolve", "once once --fail")
    assert not node.show("once").holds


def test_bulk_resolves_all_steps_of_a_run(node):
    """It has more of them than a list shows."""
    FAULTS.update({f"item{n}": "bug" for n in range(30)})
    with pytest.raises(RunHeld):
        node.run(many, 30, id="many")
    reset()
    assert main(["bulk", "resolve", "--again", "--where", 'id == "many" # only', "--yes"]) == 0
    assert node.wait("many", 60).status == "completed"


@pytest.mark.release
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

    @durable
    def book():
        return (yield from Compute("s", insert))

    registry = Registry(workflows=[book], activities=[insert])
    with BlockingNode(registry, data=":memory:", listen="127.0.0.1:0") as node:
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


def test_steps_in_doubt_have_their_own_rows_and_commands(node):
    """One error name has both kinds here, and one run has a step of each kind."""
    reset(denied="denied", down="gateway", item0="denied", item1="gateway")
    for name in ("denied", "down"):
        with pytest.raises(RunHeld):
            node.run(pay, "", name, id=name)
    with pytest.raises(RunHeld):
        node.run(many, 2, id="both")
    reset()
    causes = {
        each.examples[0]: each for each in node.attention().causes if each.error == "HttpError"
    }
    assert {run: (each.runs, each.in_doubt, each.message) for run, each in causes.items()} == {
        "denied": (1, False, "401"),
        "down": (1, True, "503"),
        "both": (1, True, "503"),
    }
    assert "held in doubt" in cause_line(causes["down"])

    for name in ("pay", "many"):
        command = actions.of_cause(replace(causes["denied"], runs=2, workflow=name), None).command
        assert main([*shlex.split(command)[1:], "--yes"]) == 0
    assert held(node) == {"bug", "lost", "once", "down", "both"}
    assert [each.in_doubt for each in node.show("both").holds] == [True]


def test_held_runs_that_are_not_read_count_as_in_doubt(node, monkeypatch):
    """So a limit hides none."""
    monkeypatch.setattr(counts, "HOLDS_READ_MAX", 0)
    causes = node.attention().causes
    assert (sum(each.runs for each in causes), {each.in_doubt for each in causes}) == (3, {True})


@pytest.mark.release
def test_the_console_calls_a_run_held(node):
    """In its label and in a tab, which can be combined with a filter."""
    node.start_run(pay, [], id="fine", labels={"tenant": "a b"}).result()
    with httpx.Client(base_url=node.node.url, trust_env=False, timeout=60) as web:

        def listed(**query):
            return {*re.findall(r'<tr id="run-(\w+)"', web.get("/", params=query).text)}

        assert "</svg>Held</span>" in web.get("/runs/lost").text
        assert "?status=held" in web.get("/").text
        assert listed(status="held") == {"bug", "lost", "once"}
        assert listed(status="held", where='id == "bug" or id == "fine"') == {"bug"}
        assert listed(where="tenant=a b") == {"fine"}
        assert "invalid filter" in web.get("/", params={"where": "status=failed"}).text


def test_resume_reports_what_happened(node, capsys):
    """It fails only if the run stays parked."""
    node.deploy(
        "activity absent() timeout 1s\n"
        "workflow lacking version 1 () { compute absent() }\n"
        "workflow buggy version 1 (n: int = 0) { log 1 / n }\n"
        "workflow idle version 1 () { sleep 1d }"
    )
    for name in ("lacking", "buggy"):
        assert node.wait(node.start(name, id=name).id, or_parked=True).status == "parked"
    node.pause(node.start("idle", id="idle").id)
    for run, code, says in (
        ("lacking", 1, "is still parked"),
        ("buggy", 1, "is still parked"),
        ("idle", 0, "continues"),
        ("idle", 0, "was already running"),
        ("bug", 0, "needs a verdict"),
    ):
        assert main(["resume", run]) == code
        assert says in "".join(capsys.readouterr())
