"""What `recover` and `restore` make of folders: older copies, conflicting logs, names, and folders that must stay."""

import shutil
from contextlib import closing

import pytest

from raftoral import BlockingNode
from raftoral.cli import main
from raftoral.ids import GroupId, NodeId
from raftoral.raft.messages import ConfState, Entry, EntryKind
from raftoral.runtime.backup.recovery import Recovery
from raftoral.storage.base import Identity
from raftoral.storage.engine import stored_engine
from raftoral.storage.opening import FolderStore
from tests.storage.disks import ENGINES

G = GroupId(1)
WAITS = 'workflow waits version 1 () -> string { return "kept" }'


def node_in(folder, **options):
    """Return a node of a small cluster."""
    return BlockingNode(data=folder, listen="127.0.0.1:0", groups=1, **options)


@pytest.fixture(scope="module", params=ENGINES)
def original(request, tmp_path_factory):
    """The folder of the node n1, with one run, and a backup beside it."""
    folder = tmp_path_factory.mktemp("original") / "data"
    with node_in(folder, name="n1", storage=request.param) as node:
        node.deploy(WAITS)
        node.start_run("waits", [], id="r").result()
        assert main(["backup", str(folder.with_name("backup")), "--node", str(folder)]) == 0
    return folder


def voter(original, folder, node, terms=(), knows=None):
    """Make the folder of one of three voters, whose log of `G` has further committed entries of these terms.

    It remembers that the node ``knows`` has stored them too.
    """
    shutil.copytree(original, folder)
    with closing(FolderStore(folder)) as store:
        store._write_identity(Identity(store.identity().cluster, NodeId(node), f"n{node}"))
        for group in store.groups():
            store.group(group).set_conf(ConfState(voters=(1, 2, 3)))
        log = store.group(G)
        for term in terms:
            log.append([Entry(term, log.last_index() + 1, EntryKind.NORMAL, b"")])
        log.set_applied(log.last_index())
        log.stage()
        if knows:
            log.set_acknowledged({knows: (log.last_index(), terms[-1])})
    return folder


@pytest.mark.sampled
def test_a_folder_that_its_peer_knows_to_be_older_is_not_counted(original, tmp_path, capsys):
    """Without that knowledge the two are a majority, which lacks nothing unless one is a snapshot."""
    survivor = voter(original, tmp_path / "survivor", 3, [7, 7], knows=1)
    for node, is_older in ((1, True), (2, False)):
        copy = voter(original, tmp_path / f"copy-{node}", node)
        assert main(["recover", "--data", str(copy), "--also", str(survivor)]) == 0
        printed = capsys.readouterr().out
        assert (f"{copy} is an older copy" in printed) == is_older
        assert ("These folders hold a majority" in printed) != is_older
        assert f"{2 - is_older} of 3 copies, the newest from {survivor}" in printed
        assert ("IS LOST" in printed) == is_older
        assert ("A snapshot lacks all that came after" in printed) != is_older


@pytest.mark.sampled
def test_of_two_histories_the_longer_one_is_kept_and_the_other_is_named(original, tmp_path):
    """Nodes on older copies have elected a leader, so the shorter log has the higher term."""
    good = voter(original, tmp_path / "good", 1, [7, 7, 7])
    elected = voter(original, tmp_path / "elected", 2, [8])
    lagging = voter(original, tmp_path / "lagging", 3, [7])
    with Recovery([elected, lagging, good, good]) as recovery:
        best = recovery.found[G]
        assert (best.folder, best.conflicts, best.has_majority) == (good, (elected,), False)


@pytest.mark.long
def test_a_recovery_stays_inside_its_folder_keeps_the_name_and_can_be_repeated(
    original, tmp_path, monkeypatch
):
    """Each old store is kept as a data folder."""
    data = shutil.copytree(original, tmp_path / "data")
    (data / "lost+found").mkdir()
    inode = data.stat().st_ino
    monkeypatch.chdir(data)
    for _ in range(2):
        assert main(["recover", "--data", ".", "--force-new-cluster"]) == 0
    assert (data.stat().st_ino, [*tmp_path.iterdir()]) == (inode, [data])
    assert (data / "lost+found").is_dir()
    assert stored_engine(data) == stored_engine(original)
    for folder, node_id in ((data, 3), (data / "before-recovery", 1)):
        with node_in(folder) as node:
            assert [(each.id, each.name) for each in node.nodes()] == [(node_id, "n1")]
            assert node.show("r").result == "kept"


@pytest.mark.sampled
@pytest.mark.usefixtures("each_engine")
def test_a_restored_node_takes_the_name_of_its_first_start_only(original, tmp_path):
    """A later name is ignored, with a warning."""
    (tmp_path / "lost+found").mkdir()
    assert main(["restore", str(original.with_name("backup")), "--data", str(tmp_path)]) == 0
    for name in ("first", "later"):
        with node_in(tmp_path, name=name) as node:
            view = node.status()
            assert [view.name, *(each.name for each in view.nodes)] == ["first", "first"]
            assert ("name_ignored" in [each.code for each in view.warnings]) == (name == "later")


@pytest.mark.parametrize("command", ["restore", "recover"])
def test_a_refused_command_changes_nothing(original, tmp_path, capsys, command):
    """`restore` overwrites no store, and no name may be too long."""
    data = shutil.copytree(original, tmp_path / "data")
    words, message = {
        "restore": ([str(original.with_name("backup"))], "already holds the data of a node"),
        "recover": (["--force-new-cluster", "--name", "n" * 201], "at most 200 characters"),
    }[command]
    assert main([command, *words, "--data", str(data)]) == 2
    assert message in capsys.readouterr().err
    assert {each.name for each in data.iterdir()} == {each.name for each in original.iterdir()}
