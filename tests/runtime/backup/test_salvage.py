"""A single node outlives a damaged value: it removes no run, and `recover` drops the damaged one."""

import shutil
from contextlib import closing
from random import Random

import pytest

from raftoral import (
    BlockingNode,
    CallWorkflow,
    Checkpoint,
    Client,
    Compute,
    ContinueAsNew,
    ReceiveSignal,
    Registry,
    ResultExpired,
    activity,
    cli,
    durable,
)
from raftoral.errors import CorruptionError, RaftoralError
from raftoral.machines import keyspace
from raftoral.runtime.backup.recovery import Recovery
from raftoral.runtime.cluster import manager
from raftoral.storage.opening import FolderStore
from tests.storage.disks import value_files
from tests.waiting import until

pytestmark = pytest.mark.long

DROP = "--force-new-cluster", "--drop-damaged-runs", "--reopen"


@activity(idempotent=True)
def photo(name: str) -> bytes:
    """Return a value that is stored on its own, and that no compression hides."""
    return Random(name).randbytes(150_000)


@durable(search=("title",))
def album(name: str, then: str = ""):
    """Store a photo, and then end, wait or continue as new."""
    yield from Checkpoint("title", name)
    size = len((yield from Compute("photo", photo, name)))
    if then == "wait":
        yield from ReceiveSignal("close")
    elif then == "continue":
        yield from ContinueAsNew("sequel")
    return size


@durable
def shelf():
    """Outlive a child."""
    size = yield from CallWorkflow("album", album, "child")
    yield from ReceiveSignal("close")
    return size


def node_in(data, **options):
    """Return a node with one group."""
    return BlockingNode(Registry.of(album, shelf), data=data, groups=1, **options)


def command(*words):
    """Return the exit code of a command."""
    return cli.main([*map(str, words)], ends_process=False)


@pytest.fixture(scope="module")
def originals():
    """The intact folder of each engine."""
    return {}


@pytest.fixture
def data(originals, each_engine, tmp_path, tmp_path_factory):
    """Return a folder whose values are no longer in the log."""
    if each_engine not in originals:
        with node_in(folder := tmp_path_factory.mktemp("intact")) as node:
            node.start(shelf, id="shelf")
            node.start(album, "live", "wait", id="live")
            node.run(album, "ended", "continue", id="ended")
            node.run(album, "intact", id="intact")
            until(lambda: len(node.list(status="completed")) == 3)
            state = node.node._engine.host.groups[1].state
            until(lambda: not [*state.scan(keyspace.STARTED_BY), *state.scan(keyspace.MESSAGES)])
            node.compact()
        originals[each_engine] = folder
    return shutil.copytree(originals[each_engine], tmp_path / "data")


def damage(data, name):
    """Flip one bit of a photo, and return its file."""
    [file] = [each for each in value_files(data) if photo(name)[70_000:70_012] in each.read_bytes()]
    content = bytearray(file.read_bytes())
    content[70_000] ^= 1
    file.write_bytes(content)
    return file


def test_recover_drops_only_the_damaged_runs(data, tmp_path, capsys):
    """That needs the option. No index keeps them, and a backup of the rest restores."""
    damage(data, "ended")
    damage(data, "child").unlink()
    assert command("recover", "--data", data) == 0
    assert "run ended (album, completed) is damaged" in capsys.readouterr().out
    assert command("recover", "--data", data, "--force-new-cluster") == 1
    assert not (data / "before-recovery").exists()
    assert command("recover", "--data", data, *DROP) == 0
    with closing(FolderStore(data)) as store:
        assert not [key for key, _ in store.group(1).machine.scan(b"") if b"ended" in key]
    with node_in(data) as node:
        (tmp_path / "backup").write_bytes(b"".join(node.backup()))
    assert command("restore", tmp_path / "backup", "--data", tmp_path / "restored") == 0
    with node_in(tmp_path / "restored") as node:
        node.reopen()
        with pytest.raises(ResultExpired):
            node.run(album, "ended", "continue", id="ended")
        assert any(photo("intact") in each for each in node.history("intact").events)
        for run_id in ("live", "shelf"):
            node.signal(run_id, "close")
            assert node.wait(run_id).result == 150_000
        assert {each.id for each in node.list()} == {"intact", "live", "shelf"}


def test_recover_takes_a_folder_whose_log_removes_the_damaged_run(data):
    """The node had not seen the damage, and stops at that entry."""
    damage(data, "ended")
    with node_in(data) as node:
        node.signal("live", "close")
        with pytest.raises(RaftoralError):
            node.delete("ended")
        assert "damaged" in str(node.failed())
    assert command("recover", "--data", data, *DROP) == 0
    with node_in(data) as node:
        assert node.wait("live").result == 150_000
        assert node.delete("intact") == 1


def test_recover_refuses_a_damaged_live_run(data):
    """It names the run, and advises the backup."""
    damage(data, "live")
    with pytest.raises(CorruptionError, match=r"run live .* has not ended\n.*raftoral restore"):
        Recovery([data])
    assert command("recover", "--data", data, *DROP) != 0
    assert not (data / "before-recovery").exists()


def test_a_damaged_node_refuses_deletions(data):
    """The error has the remedy, also for a client."""
    damage(data, "intact")
    with node_in(data, http="127.0.0.1:0", trust="all") as node, Client(node.url) as client:
        with pytest.raises(CorruptionError):
            node.history("intact")
        with pytest.raises(RaftoralError, match=r"deletes no run .* `raftoral recover` names"):
            client.delete("intact")
        assert command("bulk", "delete", "--where", "version > 0", "--yes", "--node", node.url) == 1
        assert len(node.list()) == 5


def test_a_damaged_node_lets_no_run_expire(data, monkeypatch):
    """`doctor` says so."""
    damage(data, "intact")
    with node_in(data, retention="1ms") as node:
        with pytest.raises(CorruptionError):
            node.history("intact")
        node.run(album, "brief", id="brief")
        monkeypatch.setattr(manager, "FORGET_EVERY_TICKS", 1)
        monkeypatch.setattr(manager, "RECONCILE_EVERY_TICKS", 1)
        ticking = node.node._engine._manager
        ticks = ticking._ticks
        until(lambda: ticking._ticks > ticks + 3)
        assert node.show("brief").result == 150_000
        assert any("expiry and deletion are suspended" in w.text for w in node.status().warnings)
