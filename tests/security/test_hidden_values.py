"""A caller with fewer scopes gets no false value, and learns whether its call took effect."""

import asyncio
import io
import json
import os
import re
import shlex
from contextlib import redirect_stderr, redirect_stdout
from types import SimpleNamespace
from unittest.mock import patch

import pytest

from raftoral import (
    AsyncClient,
    BlockingNode,
    Client,
    Flow,
    Registry,
    Update,
    WorkflowFailed,
    durable,
    errors,
)
from raftoral.cli import main

pytestmark = pytest.mark.long


SOURCE = """
workflow positive version 1 (n: int) -> bool {
  return n > 0
}
workflow quiet version 1 () {
  sleep 1ms
}
"""


@durable
def maybe(n: int) -> Flow[int | None]:
    """Return the number, or None for 0. Fail if it is negative."""
    yield from ()
    if n < 0:
        raise WorkflowFailed("Negative", f"got {n}")
    return n or None


def double(n: int) -> int:
    """Respond to an update."""
    return 2 * n


@durable
def asked() -> Flow[None]:
    """End after one update."""
    yield from Update("double", int, double)


@pytest.fixture(scope="module")
def node():
    """Start a node with an HTTP API."""
    registry = Registry(workflows=[maybe, asked])
    with BlockingNode(
        registry, data=":memory:", listen="127.0.0.1:0", http="127.0.0.1:0", groups=1
    ) as node:
        node.deploy(SOURCE)
        yield node


@pytest.fixture(scope="module")
def support(node):
    """Return a client that may read and act, but sees no values."""
    with Client(node.node.url, token=node.create_token("read,act")) as client:
        yield client


def command(node, scopes, *words):
    """Run a command with a token that has these scopes."""
    env = {"RAFTORAL_TOKEN": node.create_token(scopes), "RAFTORAL_NODE": node.node.url}
    out, err = io.StringIO(), io.StringIO()
    with patch.dict(os.environ, env), redirect_stdout(out), redirect_stderr(err):
        code = main(words)
    return SimpleNamespace(exit_code=code, stdout=out.getvalue(), stderr=err.getvalue())


@pytest.mark.parametrize(("code", "n"), [(maybe, 1), (maybe, 0), ("maybe", 1), ("positive", 1)])
def test_a_hidden_result_is_refused_after_the_run_has_completed(node, support, code, n):
    """Even if it is None, since that would reveal something about the value."""
    run = support.start(code, n)
    for call in (run.result, lambda: support.run(code, n)):
        with pytest.raises(errors.Forbidden, match=r"has completed.*scope values"):
            call()
    assert (support.show(run.id).hidden, node.show(run.id).hidden) == (True, False)
    assert all(each.hidden for each in (*support.list(), *support.watch(run.id)))


def test_an_async_client_is_refused_too(node):
    """Its `run` takes the same path."""
    client = AsyncClient(node.node.url, token=node.create_token("read,act"))
    with pytest.raises(errors.Forbidden, match="scope values"):
        asyncio.run(client.run(maybe, 1))


def test_a_workflow_that_declares_no_result_returns_none(node, support):
    """In `.rwf` and in Python, by name and by reference."""
    assert support.run("quiet") is None
    for code in (asked, "asked"):
        run = support.start(code)
        assert run.update("double", 1, returns=None) is None
        assert run.result() is None
    assert command(node, "read,act", "run", "quiet", "--wait").exit_code == 0


def test_a_failure_keeps_its_name(support):
    """The message says that it is hidden."""
    with pytest.raises(WorkflowFailed, match=r"Negative.*scope values"):
        support.run(maybe, -1)


def test_a_token_that_may_only_start_starts_the_run(node):
    """The error names the run."""
    client = Client(node.node.url, token=node.create_token("act"))
    with client, pytest.raises(errors.Forbidden, match=r"run blind .*values"):
        client.run("positive", 1, id="blind")
    assert node.wait("blind").result is True
    done = command(node, "act", "run", "quiet", "--id", "blind-2", "--json")
    assert (done.exit_code, json.loads(done.stdout)) == (0, {"id": "blind-2"})
    done = command(node, "act", "run", "quiet", "--id", "blind-3", "--wait")
    assert done.exit_code == 1
    assert "blind-3 was started" in done.stderr


def test_an_update_is_handled_but_its_response_is_refused(node, support):
    """The command succeeds, and prints no response."""
    run = node.start(asked)
    with pytest.raises(errors.Forbidden, match=r"has handled.*scope values"):
        support.update(run.id, "double", 2)
    assert node.wait(run.id).status == "completed"
    done = command(node, "act", "update", node.start(asked).id, "double", "--payload", "2")
    assert (done.exit_code, done.stdout) == (0, "")
    assert "scope values" in done.stderr


def test_commands_say_that_a_value_is_hidden(node):
    """They print neither null nor an empty input."""
    done = command(node, "read,act", "run", "positive", "-i", "[1]", "--id", "shown", "--wait")
    assert (done.exit_code, done.stdout) == (1, "")
    assert "scope values" in done.stderr
    shown = command(node, "read", "show", "shown").stdout
    assert "hidden" in shown
    assert "null" not in shown
    node.put_schedule("yearly", "positive", [1], when="0 0 1 1 *")
    assert "hidden" in command(node, "read", "schedules", "show", "yearly").stdout


def test_a_schedule_is_dropped_without_the_scope_read(node):
    """Dropping it again is no error."""
    node.put_schedule("dropped", "quiet", when="0 0 1 1 *")
    with Client(node.node.url, token=node.create_token("operate")) as client:
        client.drop_schedule("dropped")
        client.drop_schedule("dropped")
    assert "dropped" not in [each.id for each in node.schedules()]


@pytest.mark.sampled
@pytest.mark.parametrize(("verb", "version"), [("activate", 1), ("retire", 2)])
def test_a_change_of_version_succeeds_without_the_scope_read(node, verb, version):
    """The command warns that it cannot list what is unaffected."""
    for each in (1, 2):
        node.deploy(f"workflow to_{verb} version {each} () -> int {{\n  return {each}\n}}\n")
    done = command(node, "operate", "versions", verb, f"to_{verb}@{version}")
    assert (done.exit_code, node.run(f"to_{verb}")) == (0, 1)
    assert "the change was made" in done.stderr


@pytest.mark.parametrize(
    ("change", "read"), [("replicas 3", "replicas"), ("upgrade --finish", "upgrade")]
)
def test_a_change_of_the_cluster_succeeds_without_the_scope_read(node, change, read):
    """The form of the command that only reads is still refused."""
    assert command(node, "admin", *change.split()).exit_code == 0
    assert command(node, "admin", read).exit_code == 2


def test_a_fork_prints_its_id_without_the_scope_read(node):
    """As JSON too."""
    node.run("quiet", id="original")
    done = command(node, "operate", "fork", "original", "--at", "1", "--id", "copy", "--json")
    assert (done.exit_code, json.loads(done.stdout)) == (0, {"id": "copy"})


def test_amend_changes_nothing_if_it_is_refused_for_one_workflow(node, tmp_path):
    """The second workflow has a live run, whose replay needs the scope values."""
    source = "".join(f"workflow {name} version 1 () {{\n  sleep 1h\n}}\n" for name in ("a", "b"))
    node.deploy(source)
    node.start("b")
    (file := tmp_path / "both.rwf").write_text(source.replace("1h", "2h"))
    assert command(node, "read,operate", "amend", str(file)).exit_code == 2
    assert "1h" in node.definition("a").source


def test_suggested_commands_quote_the_id(node):
    """A shell reads it as one word."""
    run_id = "it's $(one); word"
    waits = ("run", "asked", "--wait", "--timeout", "0.01", "--id")
    for words in (waits, ("pause",), ("cancel",)):
        done = command(node, "all", *words, run_id)
        (hint,) = re.findall(r"`raftoral (.*?)`", done.stdout + done.stderr)
        assert shlex.split(hint)[1:] == [run_id]
