"""Filters, counts and bulk commands on a real node."""

from __future__ import annotations

import re
import shlex
import time
from collections import Counter
from contextlib import nullcontext
from datetime import UTC, datetime
from io import StringIO
from threading import Barrier
from types import SimpleNamespace
from typing import TYPE_CHECKING

import pytest

from raftoral import BlockingNode, Client, Registry
from raftoral.cli import main
from raftoral.cli.runs import matching
from raftoral.codec import pack
from raftoral.errors import InvalidInput
from raftoral.interface.views import HoldView, RunView
from raftoral.machines.records import search
from raftoral.machines.runs.listing import Filter, Range
from raftoral.runtime.visibility import counts
from raftoral.runtime.visibility.filters import Where
from raftoral.runtime.visibility.planning import sources
from tests.waiting import until

if TYPE_CHECKING:
    from collections.abc import Iterator

TEXT = """
error KeyError
error OSError
activity check(n: int) raises KeyError, OSError timeout 1s
workflow bill version 1 (n: int) search total, kind {
  signal go()
  checkpoint total = 10EUR * n
  checkpoint kind = if n < 3 then "small" else "large"
  compute check(n)
  await go
  await go
}
"""


@pytest.fixture
def client(monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    """Runs 0 to 5 in three groups; 0 and 1 have failed once, the others wait."""
    registry, errors = Registry(), {0: KeyError(), 1: OSError()}

    @registry.activity("check")
    def check(n: int) -> None:
        if n in errors:
            raise errors.pop(n)

    with (
        BlockingNode(
            registry,
            data=":memory:",
            listen="127.0.0.1:0",
            http="127.0.0.1:0",
            trust="user",
            groups=3,
        ) as node,
        Client(node.node.url) as client,
    ):
        monkeypatch.setenv("RAFTORAL_NODE", client.url)
        node.deploy(TEXT)
        for n in range(6):
            node.start("bill", n, id=str(n))
            while node.show(str(n)).events < 4 + (n < 2):
                time.sleep(0.005)
        yield client


def test_a_filter_has_ranges_alternatives_and_errors(client: Client) -> None:
    """A bad one says what to write."""
    for where, ids in {
        'error == "KeyError" or cells.total >= 40EUR': "045",
        'status == "running" and cells.kind == "small"': "2",
        'status == "failed" or cells.kind == "small"': "012",
        'not (status == "failed") and id not in ["2", "3"]': "45",
        'error != "OSError" and cells.total < 20EUR': "0",
        'started > "2020-01-01" and age < 1h and ended < "2999-01-01"': "01",
        'cells.knid != "small" or cells.knid not in ["small"]': "",
        'cells.kind != "small"': "345",
        'checkpoints.kind != "small"': "345",
        "cells.total > 1USD or cells.total > 1 or cells.none == 1 or age > 1h": "",
    }.items():
        assert "".join(sorted(run.id for run in client.list(where=where))) == ids, where
    for where in (
        "status = 1",
        "status == failed",
        'status == "faild"',
        "total > 1",
        "age > 2",
        "1",
        "not " * 400 + "a",
    ):
        with pytest.raises(InvalidInput, match="invalid filter"):
            client.list(where=where)


def test_a_time_is_not_looked_up_by_its_text() -> None:
    """The index has the bytes of the time."""
    where = Where('cells.due == "2026-01-01T00:00Z"')
    instant = pack(datetime(2026, 1, 1, tzinfo=UTC))
    assert Range(search.facet("due", instant)) in sources(Filter(), where, 0, None)


@pytest.mark.long
def test_counts_are_those_of_the_lists(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """Runs from before the first count are counted too, and every change after it."""
    monkeypatch.setattr(counts, "SLICE", 1)
    assert [(each.step, each.runs) for each in client.count("step")] == [("signal go", 4)]
    assert [each.runs for each in client.count(where='cells.kind == "large"')] == [3]
    for change in (
        client.show,
        client.pause,
        client.terminate,
        client.retry,
        lambda run: client.fork(run, 2),
    ):
        change("2")
        found = {
            (each.status, each.workflow): each.runs for each in client.count("status", "workflow")
        }
        assert found == Counter((run.status, run.name) for run in client.list())


@pytest.mark.long
def test_a_bulk_command_asks_first_and_can_be_repeated(
    client: Client, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two signals would end a run, so each has got one."""
    monkeypatch.setattr("sys.stdin", StringIO("n\n"))
    assert main(["bulk", "retry", "--where", "version > 0"]) == 1
    assert "1  bill@1 failed KeyError, such as 0" in capsys.readouterr().out
    client.deploy(TEXT.replace("version 1", "version 2"))
    for words, where in (
        ("retry", 'error == "OSError"'), ("signal go --id first", 'id == "2"'), ("migrate --to 2", 'id == "3"'),
    ) * 2:  # fmt: skip
        assert main(["bulk", *words.split(), "--where", where, "--yes"]) == 0
    assert main(["bulk", "cancel", "--where", 'id > "3"', "--yes"]) == 0
    assert [client.wait(run, 10).status for run in "045"] == ["failed", "cancelled", "cancelled"]
    assert (client.show("1").generation, client.show("2").events, client.show("3").version) == (
        1,
        5,
        2,
    )
    assert main(["bulk", "signal", "stop", "--id", "x", "--where", "version == 2", "--yes"]) == 1
    assert "takes no signal stop" in capsys.readouterr().err


@pytest.mark.long
def test_bulk_terminate_ends_the_matching_live_runs_once_confirmed(client, capsys, monkeypatch):
    """Neither a dry run nor a declined prompt ends a run, and a retried run can be terminated again."""
    command = ["bulk", "terminate", "--where", 'id != "2"', "--reason", "it loops"]
    monkeypatch.setattr("sys.stdin", StringIO("n\n"))
    assert (main([*command, "--dry-run"]), main(command)) == (0, 1)
    assert capsys.readouterr().out.count("3 runs to terminate") == 2
    for count in (3, 1):
        assert client.show("3").status == "running"
        assert main([*command, "--yes"]) == 0
        assert f"{count} succeeded, 0 failed" in capsys.readouterr().out
        assert [client.show(run).status for run in "123"] == ["failed", "running", "terminated"]
        assert client.show("3").error.message == "it loops"
        client.retry("3")


def test_bulk_terminate_gives_no_parent_the_failure_of_its_child(client, monkeypatch):
    """Lists have the newest run first, which is the child."""
    monkeypatch.setattr("raftoral.cli.runs.matching.CONCURRENCY", 1)
    client.deploy("workflow inner version 1 () { sleep 1h }")
    client.deploy("workflow inner version 1 ()\nworkflow outer version 1 () { call inner() }")
    client.start("outer", id="outer")
    while not client.count("workflow", where='workflow == "inner"'):
        time.sleep(0.005)
    assert main(["bulk", "terminate", "--where", 'workflow != "bill"', "--yes"]) == 0
    assert client.show("outer").status == "terminated"
    assert [run.ended for run in client.list(where='workflow == "inner"')] == [True]


@pytest.mark.long
def test_bulk_retry_leaves_children_out_unless_asked(client, capsys):
    """As the console's button does."""
    client.deploy(f"{TEXT} workflow outer version 1 () {{ call bill(9) }}")
    client.start("outer", id="p")
    client.terminate(until(lambda: client.list(where='parent == "p"'))[0].id)
    client.wait("p")
    where = 'id == "p" or status == "terminated"'
    for words, number in ((["--children"], "2 runs"), ([], "1 run")):
        assert main(["bulk", "retry", "--where", where, "--dry-run", *words]) == 0
        out = capsys.readouterr().out
        assert f"{number} to retry" in out
        assert ("1  left out: children" in out) == (not words)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("where", "retried", "left_out"),
    [
        ('workflow == "bill"', "01", {"cancelled", "terminated"}),
        ('status != "completed" and error != "KeyError"', "1", {"cancelled", "terminated"}),
        ('status in ["failed", "terminated"]', "013", set()),
        ('error == "Cancelled"', "2", set()),
        ('status == "terminated" and id < "3" or id > "0"', "1", {"cancelled", "terminated"}),
        ('status == "terminated" and id > "2" or id < "1"', "03", set()),
        ('not (status == "terminated" and id < "3")', "01", {"cancelled", "terminated"}),
        ('error != "Cancelled" or workflow == "bill"', "01", {"cancelled", "terminated"}),
        ('id == "3" or id < "3"', "013", {"cancelled"}),
    ],
)
def test_bulk_retry_revives_a_stopped_run_only_if_the_filter_names_it(
    client, capsys, where, retried, left_out
):
    """The runs 0 and 1 have failed."""
    client.cancel("2")
    client.terminate("3")
    client.wait("2")
    assert main(["bulk", "retry", "--where", where, "--yes"]) == 0
    assert "".join(each for each in "0123" if client.show(each).generation) == retried
    assert set(re.findall(r"error is (\w+)", capsys.readouterr().out.lower())) == left_out


@pytest.mark.long
@pytest.mark.parametrize("comment", ["", " # since Monday"])
def test_bulk_retry_does_not_revive_a_stopped_child_through_its_parent(client, capsys, comment):
    """The parent's status is failed. The printed advice selects it."""
    client.deploy(f"{TEXT} workflow outer version 1 () {{ call bill(9) }}")
    client.start("outer", id="p")
    client.terminate(until(lambda: client.list(where='parent == "p"'))[0].id)
    client.wait("p")
    where = 'workflow == "outer" and status == "failed" or id == "q"' + comment
    assert main(["bulk", "retry", "--where", where, "--yes"]) == 0
    assert client.show("p").generation == 0
    advice = re.search("to retry them, use `([^`]*)`", capsys.readouterr().out)[1]
    assert main(["bulk", "retry", *shlex.split(advice), "--yes"]) == 0
    assert client.show("p").generation == 1


def test_a_retry_starts_with_the_earliest_failure(client, monkeypatch, capsys):
    """The line for scripts stays the last on stdout, and stderr says what it counts."""
    order = []
    monkeypatch.setattr("raftoral.cli.runs.matching.CONCURRENCY", 1)
    monkeypatch.setattr(Client, "retry", lambda _, run_id, **__: order.append(run_id))
    for run_id in "425":
        client.terminate(run_id)
    assert main(["bulk", "retry", "--where", 'status in ["failed", "terminated"]', "--yes"]) == 0
    ends = [client.show(each).ended_at for each in order]
    assert ends == sorted(ends)
    out, err = capsys.readouterr()
    assert out.endswith("5 succeeded, 0 failed\n")
    assert "were retried. They may fail again" in err


def _without_a_node(monkeypatch, http, runs):
    """Let the bulk commands find these runs."""
    monkeypatch.setattr(matching, "client", lambda _url: nullcontext(http))
    monkeypatch.setattr(matching, "note_backlog", lambda *_: None)
    monkeypatch.setattr(matching, "iter_runs", lambda *_, **__: runs)


def _view(run_id, **fields):
    return RunView(
        id=run_id,
        name="bill",
        version=1,
        status="running",
        group=1,
        owner=1,
        epoch=1,
        events=1,
        started_at=1,
        ended_at=0,
        **fields,
    )


def test_bulk_cancel_starts_with_the_runs_that_wait_in_a_queue(monkeypatch):
    """The permit of a cancelled run would start them."""
    cancelled = []
    http = SimpleNamespace(cancel=lambda run_id, **_: cancelled.append(run_id))
    _without_a_node(monkeypatch, http, [_view("holder"), _view("waiting", queue="q")])
    monkeypatch.setattr(matching, "CONCURRENCY", 1)
    assert main(["bulk", "cancel", "--where", 'workflow == "bill"', "--yes"]) == 0
    assert cancelled == ["waiting", "holder"]


def test_bulk_resolve_reads_the_runs_in_doubt_concurrently(monkeypatch):
    """Each read returns only once the other has started."""
    hold = HoldView("pay", "pay", "Timeout", 1, in_doubt=True, at_most_once=False, ended=False)
    runs, both, shown = {name: _view(name, holds=[hold]) for name in "ab"}, Barrier(2), []

    def show(run_id):
        both.wait(30)
        shown.append(run_id)
        return runs[run_id]

    _without_a_node(monkeypatch, SimpleNamespace(show=show), [*runs.values()])
    command = [
        "bulk",
        "resolve",
        "--again",
        "--in-doubt",
        "--where",
        'workflow == "bill"',
        "--dry-run",
    ]
    assert (main(command), sorted(shown)) == (0, ["a", "b"])
