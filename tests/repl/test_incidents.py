"""An incident becomes a test: a real node holds a payment, and the REPL tries each verdict and records one."""

import sys
import urllib.error
from contextlib import ExitStack
from pathlib import Path

import pytest

from raftoral import BlockingNode, Registry, RunHeld, UsageError, activity
from raftoral.cli import main
from raftoral.registry.apps import load_app
from raftoral_repl.opening import Cluster, Sources
from raftoral_repl.session import Session
from tests.repl.workbench import edit, opened, typed

pytestmark = pytest.mark.long

RWF = """
error Declined
activity pay.take(trip: string) -> string raises Declined timeout 10s

workflow travel version 1 (trip: string) -> string {
  try { compute payment = pay.take(trip) POLICY
    return "booked {payment}" } catch { return "invoice" }
}
"""
PYTHON = """
from raftoral import Compute, Flow, WorkflowFailed, durable


@durable
def travel(trip: str) -> Flow[str]:
    try:
        payment = yield from Compute("payment", "pay.take", trip).raises("Declined")POLICY
    except WorkflowFailed:
        return "invoice"
    return f"booked {payment}"
"""
HANDLERS = {
    "rwf": ('catch { return "invoice" }', "finally {}"),
    "py": ('return "invoice"', "raise"),
}
POLICIES = {"rwf": "retry 5 on Timeout", "py": ".retry(5, only='Timeout')"}
ERRORS = []


def http_error(status):
    """Return what urllib raises for a response."""
    error = urllib.error.HTTPError("http://bank.test/", status, "no", {}, None)
    error.close()
    return error


@activity("pay.take")
def take(trip: str) -> str:
    """Raise the next error."""
    raise ERRORS.pop(0)


@pytest.fixture(params=["rwf", "py"])
def file(request, tmp_path, monkeypatch):
    """The name of a workflow's file, in the current folder."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    yield Path(f"travel.{request.param}")
    sys.modules.pop("travel", None)


@pytest.fixture
def incident(file):
    """A function that lets a node hold a payment after some errors. It returns the node, and a session on the run."""

    def hold(*errors, has_policy=False):
        language, ERRORS[:] = file.suffix[1:], errors
        source = RWF if language == "rwf" else PYTHON
        file.write_text(source.replace("POLICY", POLICIES[language] if has_policy else ""))
        workflows = [*load_app(str(file), "").workflows.values()] if language == "py" else []
        registry = Registry(workflows=workflows, activities=[take])
        node = BlockingNode(
            registry,
            data=":memory:",
            listen="127.0.0.1:0",
            http="127.0.0.1:0",
            trust="user",
            groups=1,
        )
        stack.enter_context(node)
        if language == "rwf":
            node.deploy(file.read_text())
        with pytest.raises(RunHeld):
            node.run("travel", "t-4", id="t-4")
        session = Session(Sources(Cluster(node.node.url)))
        stack.callback(session.sources.cluster.close)
        session.open("t-4", str(file))
        return node, session

    with ExitStack() as stack:
        yield hold


def passes(file):
    """Return whether the test `kept` in a file passes."""
    if file.suffix == ".rwf":
        return main(["test", str(file)]) == 0
    names = {"__name__": "travel_test"}
    exec(compile(file.read_text(), str(file.resolve()), "exec"), names)
    try:
        names["test_kept"]()
    except AssertionError:
        return False
    return True


def test_real_values_reach_a_working_tree_only_when_asked(incident, file):
    """The advice for private values leads to a test without them."""
    _, session = incident(http_error(503))
    (file.parent / ".git").mkdir()
    before = file.read_text() if file.exists() else None
    typed(session, 'resolve payment returns "p-secret"')
    with pytest.raises(UsageError, match="repeat the command with --real-values"):
        typed(session, f'record-test "kept" {file}')
    assert (file.read_text() if file.exists() else None) == before
    with pytest.raises(UsageError, match="--real-values"):
        typed(session, "new", f'record-test "kept" {file}')
    typed(session, 'new travel("made up")', f'record-test "typed" {file}')
    typed(session, f"open t-4 on {file}", 'resolve payment returns "p-secret"')
    typed(session, "export safe.rhx --redact payment", f"open safe.rhx on {file}")
    typed(session, f'record-test "kept" {file} --real-values')
    assert "/safe.rhx" in (file.parent / ".gitignore").read_text()
    assert "kept" in file.read_text()
    assert "p-secret" not in file.read_text()


def test_the_values_of_a_test_are_not_real(tmp_path):
    """A run that comes from a `test` block is recorded in a working tree."""
    (tmp_path / ".git").mkdir()
    file = tmp_path / "w.rwf"
    file.write_text(
        'workflow w version 1 () -> int { return 1 }\ntest "a" for w { expect result == 1 }\n'
    )
    assert "added to" in typed(opened(str(file)), f'record-test "b" {file}')


def test_each_verdict_is_tried_and_one_is_kept(incident, file):
    """The test fails without the handler, and the node's run is left alone."""
    node, session = incident(http_error(503))
    assert 'completed "booked p-7"' in typed(session, 'resolve payment returns "p-7"').replace(
        "'", '"'
    )
    assert "waits for" in typed(session, "fork recorded", "resolve payment again")
    assert "booked p-8" in typed(session, 'answer result = "p-8"')
    assert "invoice" in typed(session, "fork recorded", 'resolve "payment" fails')
    assert [(each.path, each.in_doubt) for each in node.show("t-4").holds] == [("payment", True)]

    typed(session, f'record-test "kept" {file}')
    assert passes(file)
    node.resolve("t-4", "payment", "fail")
    assert node.wait("t-4").result == "invoice"
    edit(file, *HANDLERS[file.suffix[1:]])
    assert not passes(file)


@pytest.mark.parametrize(
    ("errors", "has_policy"),
    [
        ([urllib.error.URLError(ConnectionRefusedError()), http_error(401)], False),
        ([http_error(503)], True),
    ],
)
def test_a_run_that_is_still_held_is_kept(incident, file, errors, has_policy):
    """Its mocks fail with errors of the same kinds, which its `retry` treats alike."""
    _, session = incident(*errors, has_policy=has_policy)
    assert "held == [" in typed(session, f'record-test "kept" {file}')
    assert passes(file)


def test_a_verdict_of_the_past_is_replaced(incident, file):
    """The recorded one is kept too, although a bug follows the doubt."""
    node, session = incident(http_error(503), KeyError("bug"))
    node.resolve("t-4", "payment", "again")
    with pytest.raises(RunHeld):
        node.run("travel", "t-4", id="t-4")
    node.resolve("t-4", "payment", "done", result="p-7")
    node.wait("t-4")
    session.open("t-4", str(file))
    assert "booked p-7" in typed(session, f'record-test "kept" {file}')
    assert passes(file)
    assert "invoice" in typed(session, "resolve fails")


def test_resolve_is_still_a_name(tmp_path):
    """Of a variable. Without a held step, the command says what to type instead."""
    (file := tmp_path / "w.rwf").write_text(
        "workflow w version 1 () -> int {\n let resolve = 40\n return resolve\n}"
    )
    session = opened(str(file), "new w()")
    assert (typed(session, "resolve"), typed(session, "resolve + 2")) == ("40", "42")
    assert "raftoral resolve" in typed(session, "help resolve") == typed(session, "help held")
    with pytest.raises(UsageError, match="`answer`"):
        typed(session, "resolve again")
