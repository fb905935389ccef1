"""Whole nodes with large values in files: erasure, encryption, backups, and the folders of the last release."""

import os
import subprocess
import sys
from contextlib import closing
from random import Random

import pytest

from raftoral import BlockingNode, Compute, Registry, activity, durable
from raftoral.security.keys import create_ring
from raftoral.storage.opening import open_disk
from tests.restoring import restore_open
from tests.runtime.cluster.releases import LAST, release_environment
from tests.storage.disks import named_files, value_files
from tests.storage.searching import contents
from tests.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("each_engine")]


@activity(idempotent=True)
def render(name: str) -> bytes:
    """Return a value that takes three log entries."""
    return Random(name).randbytes(1_200_000)


@durable
def publish(name: str):
    """Store a large value."""
    return len((yield from Compute("render", render, name)))


def node_in(data, **options):
    """Return a node with one group."""
    return BlockingNode(Registry.of(publish), data=data, groups=1, **options)


def has_part(data, name):
    """Return whether the folder has the start, the middle or the end of a value."""
    stored, value = contents(data), render(name)
    return any(value[at : at + 24] in stored for at in (0, 100, 500_000, 1_199_900))


def test_a_value_is_stored_once_restored_and_erased(tmp_path):
    """A deletion frees its files by itself, and a compaction erases the rest."""
    data, restored = tmp_path / "data", tmp_path / "restored"
    with node_in(data) as node:
        for name in ("kept", "deleted"):
            node.run(publish, name, id=name)
        assert 2_300_000 < sum(each.stat().st_size for each in value_files(data)) < 2_400_000
        (tmp_path / "backup").write_bytes(b"".join(node.backup()))
        node.delete("deleted")
        until(lambda: len(value_files(data)) == 3)
        assert [each.problem for each in node.compact()] == [""]
        until(lambda: not has_part(data, "deleted"))
        assert has_part(data, "kept")
    restore_open(tmp_path / "backup", restored)
    with closing(open_disk(str(restored))) as disk:
        assert len(named_files(disk)) == len(value_files(restored)) == 2
    with node_in(restored) as node:
        assert any(render("deleted") in each for each in node.history("deleted").events)


def test_an_encrypted_value_is_stored_once_and_never_plain(tmp_path):
    """It is encrypted before it is proposed."""
    create_ring(tmp_path / "keys")
    with node_in(data := tmp_path / "data", encryption=tmp_path / "keys") as node:
        assert node.run(publish, "secret") == 1_200_000
    assert 1_150_000 < sum(each.stat().st_size for each in value_files(data)) < 1_250_000
    assert not has_part(data, "secret")


def test_a_missing_file_is_reported_before_any_read(tmp_path):
    """A copy of the folder may have left it out."""
    with node_in(tmp_path) as node:
        node.run(publish, "lost")
        node.compact()
    value_files(tmp_path)[0].unlink()
    with node_in(tmp_path) as node:
        [warning] = [each for each in node.status().warnings if each.code == "store_damaged"]
        assert "db/values/1 of a large value" in warning.text


APP = """
import sys
from random import Random
import raftoral
from raftoral import BlockingNode, Compute, ReceiveSignal, Registry, UsageError, activity, durable
from raftoral.cli import main

@activity(idempotent=True)
def turn(value: bytes) -> bytes:
    return Random(value).randbytes(700_000) + b"row " * 20_000

@activity(idempotent=True)
def rows() -> str:
    return "row " * 5_000

@durable
def relay():
    value = b""
    for number in range(9):
        value = yield from Compute(f"turn{number}", turn, value)
        yield from Compute(f"rows{number}", rows)
        if (yield from ReceiveSignal("next", str)) == "end":
            return len(value)

try:
    with BlockingNode(Registry.of(relay), data=sys.argv[1], groups=1) as node:
        for command in sys.argv[2:]:
            if command == "finish":
                assert not main(["upgrade", "--finish", "--node", sys.argv[1]], ends_process=False)
                continue
            verb, run_id = command.split(":")
            node.start(relay, id=run_id) if verb == "start" else node.signal(run_id, "next", verb)
            if verb == "end":
                print(raftoral.__version__, run_id, node.wait(run_id, timeout=60).result)
except UsageError as error:
    print(raftoral.__version__, "refuses:", error)
"""


@pytest.mark.release
@pytest.mark.processes
def test_the_last_release_opens_the_folder_until_the_upgrade_is_finished(tmp_path, each_engine):
    """Runs with large calls and results continue in both directions. Afterwards it refuses the folder, unharmed."""
    (tmp_path / "app.py").write_text(APP)
    old, data = release_environment(LAST, tmp_path / "release"), tmp_path / "data"

    def run(release, *commands):
        command = [sys.executable, tmp_path / "app.py", data, *commands]
        output = subprocess.check_output(command, env=os.environ | release, text=True)
        print(output, end="")
        return output

    assert run(old, "start:a", "start:b", "start:z", "end:z") == "2.0.0 z 780000\n"
    assert "y 780000" in run({}, "go:a", "go:b", "start:c", "start:y", "go:y", "end:y")
    assert value_files(data) == []
    assert run(old, "end:a", "end:c") == "2.0.0 a 780000\n2.0.0 c 780000\n"
    assert "x 780000" in run({}, "finish", "go:b", "start:d", "start:x", "go:x", "end:x")
    assert value_files(data)
    reason = "layout 2" if each_engine == "sqlite" else "format 10"
    assert f"has {reason}, and this release of Raftoral reads only" in run(old, "end:b")
    assert run({}, "end:b", "end:d").count("780000") == 2
