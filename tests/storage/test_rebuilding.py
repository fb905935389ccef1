"""Replacing the store inside a data folder, with a crash at each step."""

from contextlib import closing
from itertools import count

import pytest

from raftoral.errors import UsageError
from raftoral.ids import NodeId
from raftoral.storage import rebuilding
from raftoral.storage.base import Identity
from raftoral.storage.opening import FolderStore


class Crash(Exception):
    """The process ends here."""


def write_store(folder, cluster):
    """Create a store that belongs to a cluster."""
    with closing(FolderStore(folder)) as store:
        store.set_identity(Identity(cluster, NodeId(1), "n1"))


def cluster_of(folder):
    """Open a store, and return its cluster."""
    with closing(FolderStore(folder)) as store:
        return store.identity().cluster


@pytest.mark.long
@pytest.mark.parametrize("has_old_store", [True, False])
def test_a_committed_store_is_put_in_place_after_a_crash_at_any_step(
    tmp_path, monkeypatch, has_old_store
):
    """The next open finishes the change, and keeps the old store whole."""
    for steps in count():
        folder, left = tmp_path / str(steps), iter(range(steps))
        (folder / "lost+found").mkdir(parents=True)
        if has_old_store:
            write_store(folder, "old")
        write_store(rebuilding.new_draft(folder), "new")
        rebuilding.commit(folder)

        def sync_or_crash(_path, left=left):
            if next(left, None) is None:
                raise Crash

        has_crashed = False
        with monkeypatch.context() as patch:
            patch.setattr(rebuilding, "sync_folder", sync_or_crash)
            try:
                rebuilding.finish(folder)
            except Crash:
                has_crashed = True
        assert cluster_of(folder) == "new"
        kept = [rebuilding.ORIGINAL] * has_old_store
        assert {each.name for each in folder.iterdir()} == {
            *("db", "synced", "lock", "lost+found"),
            *kept,
        }
        assert [cluster_of(folder / each) for each in kept] == ["old"] * has_old_store
        if not has_crashed:
            break
    assert steps > 4


def test_a_draft_changes_no_store_and_is_never_taken_for_an_empty_folder(tmp_path):
    """A node would create a new cluster in an empty folder."""
    write_store(tmp_path / "recovered", "old")
    write_store(rebuilding.new_draft(tmp_path / "recovered"), "new")
    assert cluster_of(tmp_path / "recovered") == "old"
    write_store(rebuilding.new_draft(tmp_path), "new")
    with pytest.raises(UsageError, match="interrupted; repeat that `raftoral restore`"):
        FolderStore(tmp_path)


def test_a_new_store_does_not_inherit_the_join_request_of_a_deleted_one(tmp_path):
    """It would get the id of a node whose votes it has forgotten."""
    (tmp_path / "join").write_text("nonce")
    write_store(tmp_path, "new")
    assert not (tmp_path / "join").exists()
    (tmp_path / "join").write_text("nonce")
    assert cluster_of(tmp_path) == "new"
    assert (tmp_path / "join").exists()
