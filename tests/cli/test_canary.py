"""Canary deploys: a share from the first moment, the comparison, and the rollback by the cluster."""

import json
import logging
import re
import time
from itertools import count
from zlib import crc32

import httpx
import pytest

from raftoral import BlockingNode, Client, Registry, WorkflowFailed, durable
from raftoral.cli import main
from raftoral.errors import DefinitionRefused, InvalidInput
from raftoral.machines import commands
from raftoral.registry import canary, catalog
from raftoral.registry.definition import Definition
from tests.harness.bench.processes import Cluster
from tests.machines.versions import Versions
from tests.waiting import until

PRICE = """
error Broken
workflow price version {0} (bad: bool) -> int raises Broken {{
  if bad or {1} {{ fail Broken() }}
  return {0}
}}
"""
GOOD, FINE, BAD = PRICE.format(1, "false"), PRICE.format(2, "false"), PRICE.format(2, "true")
CHECKOUT = "workflow checkout version 1 () -> int {\n  call sum = price(false)\n  return sum\n}\n"


def ids(in_share, percent=10):
    """Yield run ids that a canary gets, or does not get."""
    names = (f"r-{n}" for n in count())
    return (each for each in names if (crc32(each.encode()) % 100 < percent) == in_share)


def ended(node, names, number, bad=False):
    """Return the versions of some runs that have ended."""
    runs = [node.start("price", bad, id=next(names)) for _ in range(number)]
    return {node.wait(run.id).version for run in runs}


def console_page(node, path):
    """Return a current page. It may wait for a low-priority process, which is slow on a busy machine."""
    return httpx.get(node.url + path, headers={"x-raftoral-fresh": "1"}, timeout=90).text


@pytest.fixture
def node(monkeypatch, tmp_path):
    """A node with version 1, which every command finds."""
    monkeypatch.chdir(tmp_path)
    with BlockingNode(
        Registry(), data=":memory:", listen="127.0.0.1:0", http="127.0.0.1:0", trust="user"
    ) as node:
        monkeypatch.setenv("RAFTORAL_NODE", node.url)
        node.deploy(GOOD)
        yield node


@pytest.mark.release
def test_a_failing_canary_is_rolled_back_and_everything_says_so(
    node, tmp_path, capsys, caplog, monkeypatch
):
    """CLI, attention, console and log; a repeated deploy does not bring it back."""
    # A command replaces the handlers of the root logger.
    monkeypatch.setattr(logging.getLogger("raftoral.node"), "handlers", [caplog.handler])
    (tmp_path / "v2.rwf").write_text(BAD + CHECKOUT)
    deploy = ["deploy", "v2.rwf", "--percent", "10", "--max-failed", "5%", "--min-runs", "4"]
    assert main(deploy) == 0
    said = capsys.readouterr().out
    assert "price@2 takes 10 % of the new runs" in said
    assert "checkout@1 always calls price@2" in said
    assert "checkout@1 takes all new runs" in said
    assert main(["versions"]) == 0
    assert "10 % (rollback above 5 % failed)" in capsys.readouterr().out
    old, new = ids(False), ids(True)
    assert (ended(node, old, 6), ended(node, new, 3)) == ({1}, {2})
    assert main(["versions", "compare", "price"]) == 5
    said = capsys.readouterr().out
    assert "only in price@2: Broken, 3 runs: raftoral repl r-" in said
    assert said.endswith("too early: the limit applies from 4 runs, and there are 3\n")
    page = console_page(node, "/workflows/price")
    assert all(text in page for text in ("too early", "Promote", "Roll back", "always calls"))

    ended(node, new, 1)
    [view] = until(lambda: node.attention().rollbacks)
    why = "4 of 4 runs failed, parked or were held, and its limit is 5 %"
    assert (view.version, view.state, view.share, view.rollback) == (2, "retiring", 0, why)
    until(lambda: f"price@2 was rolled back: {why}; checkout@1 still calls" in caplog.text)
    assert main(deploy) == 0
    assert ended(node, new, 2) == {1}
    capsys.readouterr()
    assert main(["versions", "compare", "price", "--json"]) == 1
    found = json.loads(capsys.readouterr().out)
    assert (found["canary"]["failed"], found["baseline"]["completed"]) == (4, 8)
    assert main(["versions"]) == main(["attention"]) == 0
    said = capsys.readouterr().out
    assert said.count(why) == 2
    assert re.search(r"^price +2 +rwf +rolled back ", said, re.MULTILINE)
    assert "retiring" not in said
    page = console_page(node, "/workflows/price")
    assert ">rolled back</span>" in page
    assert why in console_page(node, "/")
    assert main(["versions", "retire", "price@2"]) == 0
    assert "checkout@1 (0 live runs) still calls price@2" in capsys.readouterr().out
    assert node.attention().rollbacks == []


def test_only_runs_since_the_share_count_and_promotion_ends_the_limit(node):
    """The limit stays through a larger share. In an outage the verdict is not `beyond`."""
    old, new = ids(False), ids(True)
    ended(node, old, 3, bad=True)
    time.sleep(0.05)  # Groups keep their own time.
    node.deploy(FINE, percent=10, max_failed=50, min_runs=2)
    ended(node, new, 2)
    view = node.compare_versions("price")
    assert (view.verdict, view.baseline.started, view.canary.completed) == ("within", 0, 2)
    ended(node, old, 3, bad=True)
    ended(node, new, 3, bad=True)
    view = node.compare_versions("price")
    assert (view.verdict, view.only_in_canary) == ("outage", [])
    assert node.compare_versions("price", max_failed=60).verdict == "within"
    node.set_version("price", 2, "active", percent=30)
    assert [(each.share, each.max_failed) for each in node.definitions()] == [(70, None), (30, 50)]
    node.set_version("price", 2, "active")
    assert [(each.share, each.max_failed) for each in node.definitions()] == [
        (0, None),
        (100, None),
    ]


@pytest.mark.long
def test_a_share_of_nothing_leaves_a_version_to_those_who_name_it(node, tmp_path):
    """The next deploy is checked against the version that takes the runs."""
    node.deploy(FINE, percent=0)
    assert ended(node, ids(True), 5) == {1}
    assert node.start_run("price", [False], version=2).result() == 2
    (tmp_path / "v3.rwf").write_text(PRICE.format(3, "false"))
    assert main(["deploy", "v3.rwf"]) == 0


@pytest.mark.long
def test_a_python_version_gets_its_share(node):
    """It is a draft first, and never takes all runs."""

    @durable(version=2, since=2)
    def price(bad: bool):
        yield from ()
        raise WorkflowFailed("Broken")

    node.deploy(price, percent=10)
    until(lambda: node.definitions()[1].state == "active")
    assert (ended(node, ids(False), 3), ended(node, ids(True), 3)) == ({1}, {2})


def test_a_share_or_limit_that_cannot_apply_is_refused(node, tmp_path):
    """Nothing is deployed then."""
    with pytest.raises(DefinitionRefused, match="no older version"):
        node.deploy(GOOD.replace("price", "other"), percent=10)
    with pytest.raises(DefinitionRefused, match="needs a share below 100"):
        node.deploy(FINE, max_failed=5)
    for wrong in ({"percent": 101}, {"max_failed": 100}, {"max_failed": 0.001}, {"min_runs": 3}):
        with pytest.raises(InvalidInput, match=next(iter(wrong))):
            node.deploy(FINE, **wrong)
    (tmp_path / "v2.rwf").write_text(FINE)
    for words in (["--percent", "0.5"], ["--max-failed", "5"], ["--min-runs", "5"]):
        assert main(["deploy", "v2.rwf", *words]) == 2
    assert len(node.definitions()) == 1


def test_a_rollback_needs_the_share_that_was_judged():
    """A copy, or one that an operator's change has overtaken, does nothing."""
    zero = Versions()
    third = Definition("w", 3, "rwf", "m3", "t", "s", b"").encode()
    zero.apply(commands.DeployAll([third], [], "ann", "", [], 10, [500, 20]))
    since = catalog.state_of(zero.state, "w", 3).at
    assert zero.apply(commands.RollBack("w", 3, since - 1, 9, 20)) == ["ok", False]
    assert catalog.shares(zero.state, "w") == {3: 10, 2: 90, 1: 0}
    assert zero.apply(commands.RollBack("w", 3, since, 9, 20)) == ["ok", True]
    assert zero.apply(commands.RollBack("w", 3, since, 10, 21)) == ["ok", False]
    assert canary.Rollback(*catalog.state_of(zero.state, "w", 3).rollback) == (since, 9, 20)
    assert catalog.shares(zero.state, "w") == {2: 100, 1: 0}


@pytest.mark.release
@pytest.mark.processes
def test_three_nodes_roll_back_once_though_the_leader_is_killed(tmp_path):
    """Under steady starts the failing version gets only its share."""
    with Cluster(tmp_path) as cluster:
        urls = [member.url for member in cluster.members]
        with Client(urls, patience=60, timeout=60) as client:
            client.deploy(GOOD)
            names = (f"r-{n}" for n in count())
            client.deploy(BAD, percent=10, max_failed=5, min_runs=10)
            ended(client, names, 40)
            status = client.status()
            leader = next(each for each in status.nodes if each.id == status.groups[0].leader)
            next(each for each in cluster.members if leader.http in each.url).kill()
            until(lambda: ended(client, names, 5) and client.attention().rollbacks)
            assert ended(client, names, 50) == {1}
            canaries = [run.id for run in client.list(name="price", version=2, limit=1000)]
        assert len(canaries) >= 10
        assert all(crc32(each.encode()) % 100 < 10 for each in canaries)
        assert sum(each.log.read_text().count("was rolled back") for each in cluster.members) == 1


@pytest.mark.long
def test_a_deploy_names_what_an_omitted_word_does(node, tmp_path, capsys):
    """A canary is not promoted. Following the advice ends the message."""

    def deploy(version, *options):
        (tmp_path / "price.rwf").write_text(GOOD.replace("version 1", f"version {version}"))
        assert main(["deploy", "price.rwf", *options]) == 0
        return capsys.readouterr().out

    deploy(2, "--percent", "10")
    assert "price@2 keeps its share of 10 %" in deploy(2, "--percent", "100")
    assert main(["versions", "activate", "price@2"]) == 0
    assert "keeps its share" not in deploy(2)
