"""The helpers of `test_regular.py` that other tests use too."""

from raftoral import BlockingNode
from raftoral.storage.backup import BackupWriter, Head
from tests.restoring import restore_open
from tests.runtime.backup.backed_up import registry


def old_files(backups, count, cluster="own"):
    """Write backups of 100 bytes, all from one hour."""
    files = [backups / f"auto-20200101-03{n:02}00-1.{cluster}.backup" for n in range(count)]
    for each in files:
        each.write_bytes(bytes(100))
    return files


def header(cluster, at=1_000):
    """Return the start of a backup."""
    return BackupWriter().head(Head(cluster, at, 1))


def node_of(data, **options):
    """Return a node with the application's workflow."""
    return BlockingNode(registry, data=data, groups=1, **{"listen": "127.0.0.1:0", **options})


def check_restores(file, data, **options):
    """The run `a` continues from a backup."""
    restore_open(file, data)
    with node_of(data, **options) as node:
        node.signal("a", "paid", "p-1")
        assert node.wait("a").result == "p-1"


def back_up(folder):
    """Write a backup without groups."""
    writer = BackupWriter()
    folder.start()
    folder.write(writer.head(Head("own", 1, 1)) + writer.end())
    folder.finish(lambda: None)
    folder.discard()
