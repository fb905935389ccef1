"""Backups and restores across an upgrade from the last release, with a process of each."""

import os
import subprocess
import sys
from contextlib import contextmanager

import pytest

from raftoral import Client
from raftoral.transport import unix
from tests.runtime.cluster.releases import LAST, release_environment
from tests.waiting import until

pytestmark = [pytest.mark.release, pytest.mark.processes, pytest.mark.rocksdb]

APP = """
from raftoral import Flow, ReceiveSignal, Sleep, durable

@durable
def trial() -> Flow[str]:
    yield from ReceiveSignal("begin")
    yield from Sleep("1s")
    return "expired"
"""


class Machine:
    """A folder in which either release runs its commands."""

    def __init__(self, folder):
        self.folder, self.last = folder, release_environment(LAST, folder / "last")
        (folder / "app.py").write_text(APP)

    def _process(self, release, line):
        words = [sys.executable, "-m", "raftoral", *line.split()]
        return subprocess.Popen(words, cwd=self.folder, env=os.environ | release)

    def run(self, release, line):
        """Run a command that must succeed."""
        assert self._process(release, line).wait() == 0

    @contextmanager
    def node(self, release, data, options=""):
        """Run a node, and yield its client."""
        socket = unix.socket_of(self.folder / data)
        line = f"start --app app.py --data {data} --listen 127.0.0.1:0 --http 127.0.0.1:0 {options}"
        with self._process(release, line) as process:
            try:
                until(lambda: process.poll() is not None or unix.is_served(socket))
                assert process.poll() is None
                with Client(f"unix:{socket}", patience=60) as client:
                    until(client.definitions)
                    yield client
            finally:
                process.terminate()


def test_a_single_node_with_backups_starts_after_a_rollback_and_a_second_upgrade(tmp_path):
    """Each release adds a run and backups."""
    machine, backups = Machine(tmp_path), tmp_path / "backups"
    backups.mkdir()
    for number, release in enumerate([machine.last, {}, machine.last, {}]):
        with machine.node(release, "data", "--backups backups --backups-every 1") as client:
            client.start("trial", id=f"t-{number}")
            assert len(client.list()) == number + 1
            before = {*backups.glob("*.backup")}
            until(lambda before=before: len({*backups.glob("*.backup")} - before) > 1)


def test_a_cluster_that_the_last_release_has_restored_stays_closed(tmp_path):
    """So does one that this release restores from the same backup."""
    machine = Machine(tmp_path)
    with machine.node(machine.last, "lost") as client:
        client.start("trial", id="t")
        machine.run(machine.last, "backup file --node lost")
    for data, release in ("theirs", machine.last), ("ours", {}):
        machine.run(release, f"restore file --data {data}")
        with machine.node({}, data) as client:
            assert client.reopen()
            client.signal("t", "begin")
            assert client.wait("t").result == "expired"
