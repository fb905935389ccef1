"""A cluster that starts empty does not hide the backups of an earlier one."""

import pytest

from raftoral import BlockingNode, UsageError
from tests.ports import next_port
from tests.waiting import until


@pytest.mark.long
def test_a_founder_with_join_names_the_backup_and_so_does_later_advice(tmp_path, caplog):
    """By then the empty cluster's backup is the newest."""
    earlier = tmp_path / "auto-20200101-030000-1.lost.backup"
    earlier.touch()
    address = f"127.0.0.1:{next_port()}"
    options = {"listen": address, "groups": 1, "backups": tmp_path}
    with BlockingNode(data=tmp_path / "data", join=address, expect=1, **options) as node:
        until(lambda: f"raftoral restore {earlier}" in caplog.text)
        until(lambda: len([*tmp_path.glob("*.backup")]) == 2)
        (note,) = (each for each in node.status().warnings if each.code == "earlier_backups")
        assert (note.severity, str(earlier) in note.hint) == ("note", True)
    with pytest.raises(UsageError, match=f"earlier clusters are .*{earlier.name}"):
        BlockingNode(data=tmp_path / "other", **options).start()
