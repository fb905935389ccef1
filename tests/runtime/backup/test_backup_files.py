"""What a backup means for files: its own is durable, and it keeps those of the node while it is read."""

import asyncio
import errno
from unittest.mock import Mock

import pytest

from raftoral import BlockingNode, cli
from raftoral.runtime.cluster import compaction
from raftoral.system import platforms
from tests.advice.following import cli_on, follow
from tests.storage.disks import ENGINES


@pytest.fixture(scope="module", params=ENGINES)
def node(request, tmp_path_factory):
    """Return a node with a data folder."""
    with BlockingNode(
        data=tmp_path_factory.mktemp("data"), listen="127.0.0.1:0", groups=1, storage=request.param
    ) as running:
        yield running


def test_a_compaction_reports_a_backup_that_is_being_read(node, monkeypatch):
    """The next one after its end has no problem."""
    parts = iter(node.backup())
    next(parts)
    with monkeypatch.context() as patch:
        patch.setattr(compaction, "READERS_WAIT_S", 0.0)
        patch.setattr("raftoral.storage.sqlite.disk.READERS_WAIT_S", 0.0)
        said = asyncio.run(cli_on(node.node, "compact", None))
    assert "is still reading" in said
    assert [*parts]
    assert "not fully" not in follow(said, "cli/runs/deletion.py: compact", node=node)


@pytest.mark.parametrize(
    ("code", "is_kept"), [(None, True), (errno.EINVAL, True), (errno.EIO, False)]
)
def test_the_folder_of_a_backup_is_synced(node, tmp_path, monkeypatch, capsys, code, is_kept):
    """A file system that cannot do that gets a warning, and a failure fails the backup."""
    sync = Mock(side_effect=code and OSError(code, "refused"))
    monkeypatch.setattr(platforms, "sync_folder", sync)
    status = cli.main(
        ["backup", str(tmp_path / "b"), "--node", node.config.data], ends_process=False
    )
    sync.assert_called_once_with(tmp_path)
    assert (status == 0, (tmp_path / "b").exists()) == (is_kept, is_kept)
    assert ("refused" in capsys.readouterr().err) == bool(code)
