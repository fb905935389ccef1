"""Helpers for tests of what follows a restore."""

from contextlib import closing, contextmanager
from pathlib import Path
from unittest.mock import patch

from raftoral import cli
from raftoral.ids import MANAGEMENT, GroupId
from raftoral.machines.cluster import reopening
from raftoral.machines.runs import restored_runs
from raftoral.storage.opening import FolderStore


def restore(backup, data):
    """Make the folder of a closed cluster."""
    assert cli.main(["restore", str(backup), "--data", str(data)], ends_process=False) == 0


def restore_open(backup, data):
    """Make the folder of a cluster that was reopened at once."""
    restore(backup, data)
    reopen_folder(data)


def reopen_folder(data):
    """Reopen a cluster that has not started yet, as of its restore."""
    with _store(data) as store:
        restored_at = restored_runs.lost_until(store.group(GroupId(1)).machine)
        reopening.reopen(store.group(MANAGEMENT).machine, restored_at)


def restore_as_1_2(backup, data):
    """Make the folder of a cluster that release 1.2 has restored, which was never closed."""
    restore(backup, data)
    with _store(data) as store:
        store.group(MANAGEMENT).machine.delete(reopening._KEY)


@contextmanager
def _store(data):
    with closing(FolderStore(Path(data))) as store:
        yield store
        store.group(MANAGEMENT).stage()
        store.flush(sync=True)


def as_operator(node):
    """Return a context in which the node's calls count as those of commands. Those of its outbox do not."""
    node = getattr(node, "node", node)
    perform = node._perform
    return patch.object(
        node, "_perform", lambda op, **options: perform(op.replace(is_command=True), **options)
    )
