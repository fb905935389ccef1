"""Checks that the nodes of a quiet cluster have exactly the files of large values that their stores name."""

import os
import shutil
import signal
import time
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory

from raftoral.storage.opening import open_disk
from tests.storage.disks import named_files, value_files

SWEPT_WITHIN_S = 60.0


def check_value_files(cluster) -> list[str]:
    """Print how many files each node has, and return what is wrong. A node has some time for its last sweep."""
    wrong, deadline = [], time.monotonic() + SWEPT_WITHIN_S
    for member in cluster.members:
        stored, named = _stored_and_named(member)
        while stored > named and time.monotonic() < deadline:
            time.sleep(0.5)
            stored, named = _stored_and_named(member)
        orphaned, missing = sorted(stored - named), sorted(named - stored)
        print(
            f"node {member.number}: {len(stored)} files of large values, "
            f"{len(orphaned)} orphaned, {len(missing)} missing"
        )
        if orphaned or missing:
            wrong.append(f"node {member.number} has the orphans {orphaned} and lacks {missing}")
    return wrong


def _stored_and_named(member) -> tuple[set[int], set[int]]:
    """Read a copy of the node's database, while the node is frozen."""
    data = member.folder / f"node-{member.number}"
    with TemporaryDirectory() as copy:
        member.process.send_signal(signal.SIGSTOP)
        try:
            os.waitid(os.P_PID, member.process.pid, os.WSTOPPED)
            shutil.copytree(data / "db", Path(copy, "db"), ignore=shutil.ignore_patterns("values"))
            shutil.copy(data / "synced", copy)
            stored = {int(each.name) for each in value_files(data)}
        finally:
            member.process.send_signal(signal.SIGCONT)
        with closing(open_disk(copy)) as disk:
            return stored, named_files(disk)
