"""`doctor` reports the damage that a node has seen, until the damaged data is gone."""

from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from raftoral import BlockingNode, RaftoralError, Registry, activity
from raftoral.runtime.monitoring import damage
from raftoral.storage import records
from raftoral.storage.opening import FolderStore
from tests.runtime.pods import eventually
from tests.runtime.remote.rig import in_virtual_time
from tests.waiting import until

MARK = b"the middle of the scan"


@activity("scan", task=True, idempotent=True)
def scan() -> bytes:
    """Return a value that is large enough for a file of its own, and that no compression hides."""
    return Random(1).randbytes(100_000) + MARK + Random(2).randbytes(100_000)


def warnings_of(node):
    """Return the node's warnings of damage."""
    return [each for each in node.status().warnings if each.code == "store_damaged"]


@pytest.mark.long
@pytest.mark.usefixtures("each_engine")
def test_damage_is_reported_across_a_restart_until_it_is_gone(tmp_path, monkeypatch):
    """Only a read finds it, since a start verifies no large value."""
    monkeypatch.setattr(damage, "POLL_S", 0.02)
    monkeypatch.setattr(damage, "PAUSE_FACTOR", 0)

    def overwrite(old, new):
        for path in tmp_path.glob("db/values/*"):
            content = path.read_bytes()
            with path.open("r+b") as file:
                file.write(content.replace(old, new))

    def started():
        return BlockingNode(Registry(activities=[scan]), data=tmp_path, groups=1)

    with started() as node:
        node.run(scan.task, id="r")
        node.compact()
    overwrite(MARK, MARK.upper())
    with started() as node:
        with pytest.raises(RaftoralError, match="damaged"):
            node.history("r")
        (warning,) = warnings_of(node)
        assert (warning.severity, "raftoral restore" in warning.hint) == ("error", True)
    records.seen_damage.clear()
    with started() as node:
        assert warnings_of(node) == [warning]
        overwrite(MARK.upper(), MARK)
        until(lambda: not warnings_of(node))
    assert not Path(tmp_path, damage.NOTE).exists()


@in_virtual_time
async def test_a_finding_ends_when_the_whole_store_can_be_read(tmp_path, each_engine):
    """It is kept if the node stops first, and another store in the same folder does not inherit it."""
    with closing(FolderStore(tmp_path, engine=each_engine)) as store:
        store.mark_stopped("a")
        records.corruption_error(store.path, "in an earlier store")
        with closing(damage.Damage(store)) as first:
            assert first.warnings() == []
            records.corruption_error(store.path, "a block is missing")
        with closing(damage.Damage(store)) as restarted:
            assert restarted.warnings()[0].text.endswith("a block is missing")
            await eventually(lambda: not restarted.warnings(), 2)
