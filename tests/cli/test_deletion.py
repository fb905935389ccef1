"""`delete`, `bulk delete` and `compact` on a real node with real files."""

from __future__ import annotations

import logging
import re
import shlex
from contextlib import contextmanager, suppress
from io import StringIO
from random import Random

import pytest

from raftoral import (
    BlockingNode,
    CallWorkflow,
    Checkpoint,
    Client,
    Flow,
    Forbidden,
    ReceiveSignal,
    Registry,
    ResultExpired,
    StartWorkflow,
    durable,
)
from raftoral.cli import main
from raftoral.console import actions
from raftoral.errors import DiskFull
from raftoral.storage.disk_space import MIB, DiskSpace, Level
from tests.storage.searching import contents
from tests.waiting import until

pytestmark = pytest.mark.long


@durable
def keep(data: bytes) -> Flow[int]:
    """Only store its input."""
    yield from ()
    return len(data)


@durable
def waits() -> Flow[str]:
    """Wait for a signal."""
    return (yield from ReceiveSignal("go", str))


@durable(search=["customer"])
def order(customer: str, leaves: bool = False) -> Flow[int]:
    """Have a child, and perhaps leave another one that waits."""
    yield from Checkpoint("customer", customer)
    if leaves:
        yield from StartWorkflow("rest", waits)
    return (yield from CallWorkflow("kid", keep, customer.encode()))


@contextmanager
def node_in(folder, monkeypatch):
    """Run a node that the command line talks to."""
    registry = Registry(workflows=[keep, waits, order])
    options = {"listen": "127.0.0.1:0", "http": "127.0.0.1:0", "trust": "user", "groups": 3}
    with BlockingNode(registry, data=folder, **options) as node:
        monkeypatch.setenv("RAFTORAL_NODE", node.node.url)
        yield node


@pytest.fixture
def node(tmp_path, monkeypatch):
    """A node with an empty data folder."""
    with node_in(tmp_path, monkeypatch) as started:
        yield started


@pytest.fixture
def run(capsys, monkeypatch):
    """Run a command line with the input for its prompt; return its exit code and all that it prints."""

    def run(line, answer=""):
        monkeypatch.setattr("sys.stdin", StringIO(answer))
        code = main(shlex.split(line))
        return code, "".join(capsys.readouterr())

    return run


def ids(node):
    """Return the ids of all runs."""
    return sorted(view.id for view in node.list(limit=1_000))


def files(folder):
    """Yield the size and the path of each file. The database may delete some meanwhile."""
    for path in folder.rglob("*"):
        with suppress(FileNotFoundError):
            if path.is_file():
                yield path.stat().st_size, path


def stores(folder, value):
    """Return whether any file has these bytes. Compression leaves random ones as they are."""
    return value in contents(folder)


@pytest.mark.release
@pytest.mark.parametrize("level", [Level.FULL, Level.LAST], ids=lambda each: each.name)
@pytest.mark.usefixtures("each_engine")
def test_a_node_whose_disk_is_full_of_ended_runs_serves_again(tmp_path, monkeypatch, run, level):
    """The disk is as large as a quota on the folder's real files. The command is the one that the error names."""
    quota, random, used, is_filling = 48 * MIB, Random(1), 0, True

    def disk_space(_path):
        nonlocal used
        # While it fills, a background compaction must not free space.
        used = max(used * is_filling, sum(size for size, _ in files(tmp_path)))
        return DiskSpace(max(0, quota - used), quota)

    monkeypatch.setattr("raftoral.runtime.environment.disk_space_of", disk_space)
    with node_in(tmp_path, monkeypatch) as node:
        waiting, inputs = node.start(waits, id="waiting"), []
        while len(inputs) < 1_000:
            inputs.append(random.randbytes(200_000))
            try:
                node.run(keep, inputs[-1], id=f"r{len(inputs)}")
            except DiskFull:
                break
        quota = quota if level is Level.FULL else used
        assert disk_space("").level >= level
        with pytest.raises(DiskFull) as refused:
            waiting.signal("go", "now")
        until(lambda: stores(tmp_path, inputs[0][:64]))  # A compaction may move it during a search.

        (advice,) = re.findall("`raftoral (.*?)`", str(refused.value))
        command, _, _day_ago = advice.partition("ended < ")
        assert f"`raftoral {command}ended < " in " ".join(run("doctor")[1].split())
        is_filling = False
        code, output = run(f"{command}ended < 2200-01-01T00:00Z'", "y\n")
        assert code == 0, output
        assert f"{len(inputs) - 1} deleted" in output

        assert sum(size for size, _ in files(tmp_path)) < quota / 4
        assert not any(stores(tmp_path, each[:64]) for each in inputs[:: len(inputs) // 8])
        assert node.run(keep, b"new", id="new") == 3
        waiting.signal("go", "now")
        assert waiting.result() == "now"
    with node_in(tmp_path, monkeypatch) as node:
        assert ids(node) == ["new", "waiting"]


def test_delete_asks_and_explains_its_refusals(node, run):
    """Without a yes, nothing is deleted."""
    node.run(order, "ada", id="o")
    node.start(waits, id="live")
    for line, answer, code, text in (
        ("delete o", "n\n", 1, "Delete the family of run o: 2 runs? This cannot be undone."),
        ("delete o", "", 1, "Delete the family of run o"),
        ("delete o --dry-run", "", 0, "nothing was changed"),
        ("delete o/0/kid --yes", "", 2, "delete the top-level run o,"),
        ("delete live", "y\n", 4, "cancel or terminate it"),
        ("delete nothing --yes", "", 3, "not found"),
    ):
        found = run(line, answer)
        assert (found[0], text in found[1]) == (code, True), found
    assert ids(node) == ["live", "o", "o/0/kid"]
    assert "deleted the family of run o: 2 runs" in run("delete o", "y\n")[1]
    assert run("delete o") == (0, "run o is gone already\n")
    assert "deleted on request" in run("show o")[1]
    assert run("compact")[1].startswith("node 1 is compacted: its data takes")


def test_bulk_delete_takes_the_families_of_matching_top_level_runs(node, run):
    """It says what it keeps, and a family that is refused does not stop the others."""
    for run_id, *given in (("a1", "ada"), ("a2", "ada", True), ("b", "bob")):
        node.run(order, *given, id=run_id)
    everything, ada = ids(node), """bulk delete --where 'checkpoints.customer == "ada"'"""
    assert run(ada, "n\n")[0] == 1
    assert run("bulk delete --where ' ' --yes")[0] == 2
    assert "1 would be deleted (2 runs in all), 1 refused" in run(f"{ada} --dry-run")[1]
    code, output = run("""bulk delete --where 'workflow == "keep"' --yes""")
    assert (code, "kept: 3 matching child runs" in output) == (0, True)
    assert {*everything} <= {*ids(node)}

    code, output = run(f"{ada} --yes --no-compact")
    assert code == 1
    assert "a2/0/rest is running" in output
    assert "compacted" not in output
    node.terminate("a2/0/rest")
    assert run(f"{ada} --yes")[0] == 0
    assert ids(node) == ["b", "b/0/kid"]
    assert "0 runs to delete" in run(ada)[1]


def test_deleting_needs_operate_and_is_audited(node, caplog):
    """The console offers it for top-level runs that have ended."""
    node.run(order, "ada", id="o")
    node.start(waits, id="live")
    url = node.node.url
    for run_id, is_offered in (("o", True), ("o/0/kid", False), ("live", False)):
        offered = [(each.path, each.scope) for each in actions.of_run(node.show(run_id))]
        assert ((f"/v1/runs/{run_id}/delete", "operate") in offered) == is_offered
    with caplog.at_level(logging.INFO, "raftoral.audit"):
        with Client(url, token=node.create_token("read,act,values")) as client:
            for call in (lambda: client.delete("o"), client.compact):
                with pytest.raises(Forbidden, match="operate"):
                    call()
        with Client(url, token=node.create_token("operate", name="ops")) as client:
            assert client.delete("o") == 2
    assert re.search(r"ops.*POST /v1/runs/o/delete \(2 runs\)", caplog.text)
    with pytest.raises(ResultExpired):
        node.show("o")
