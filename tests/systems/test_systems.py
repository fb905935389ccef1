"""A node works on macOS, and everything else on Windows, as far as an imitation can show."""

import ast
import os
import subprocess
import sys
from pathlib import Path

import pytest

from raftoral import BlockingNode, Registry, UsageError
from raftoral.system import platforms
from tests.api.paths import keep
from tests.systems.imitate import LINUX_ONLY, UNIX_MODULES, UNIX_ONLY

ROOT = Path(__file__).parents[2]

NODE_ONLY = {
    "raftoral/runtime/execution/activities/process_group.py",
    "raftoral/runtime/execution/replays/replay_crashes.py",
    "raftoral/api/connections.py",
    "raftoral/api/server.py",
    "raftoral/security/keys.py os.fchown",  # Only if owners differ, and Windows reports none.
    "raftoral/storage/folder.py",
    "raftoral/transport/tcp.py",
    "raftoral/transport/unix.py",
    "raftoral/transport/users.py",
    "repl/raftoral_repl/serving.py",
}
"""What may use names that Windows lacks, because it is not reached there."""


def imitated(name, folder, *arguments):
    """Run the script for a system in a process of its own."""
    done = subprocess.run(
        [sys.executable, "-m", f"tests.systems.on_{name}", *arguments],
        cwd=folder,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr


@pytest.mark.release
@pytest.mark.processes
def test_a_node_works_on_macos(tmp_path):
    """It serves, restarts and is backed up; key files are flushed to the drive."""
    imitated("macos", tmp_path)


@pytest.mark.release
@pytest.mark.processes
def test_all_but_a_node_works_on_windows(tmp_path):
    """Clients, commands, the debugger and tests work, and a node is refused with the reason."""
    options = {"listen": "127.0.0.1:0", "http": "127.0.0.1:0", "trust": "user", "groups": 1}
    with BlockingNode(Registry(workflows=[keep]), data=":memory:", **options) as node:
        imitated("windows", tmp_path, node.url)


def names_in(file):
    """Yield the modules that a file imports, and each MODULE.NAME that it uses."""
    for node in ast.walk(ast.parse(file.read_bytes())):
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name):
            yield f"{node.value.id}.{node.attr}"
        elif isinstance(node, ast.Import):
            yield from (each.name for each in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield node.module
            yield from (f"{node.module}.{each.name}" for each in node.names)


@pytest.mark.long
def test_names_that_a_system_lacks_stay_in_one_module():
    """This also covers the code that the imitations do not run."""
    linux, unix = (
        {f"{module.__name__}.{name}" for module, words in table.items() for name in words.split()}
        for table in (LINUX_ONLY, UNIX_ONLY)
    )
    found = set()
    for file in (*ROOT.glob("raftoral/**/*.py"), *ROOT.glob("repl/**/*.py")):
        path = file.relative_to(ROOT).as_posix()
        banned = linux if path in NODE_ONLY else {*linux, *unix, *UNIX_MODULES}
        if path != "raftoral/system/platforms.py":
            found |= {f"{path} {name}" for name in banned.intersection(names_in(file))}
    guarded = {
        "raftoral/client/unix_wire.py socket.AF_UNIX",  # Only for the socket of a local node.
        "raftoral/transactions/hints.py socket.AF_UNIX",
        "raftoral/transport/users.py socket.AF_NETLINK",
        "raftoral/storage/wal.py os.posix_fallocate",
        "raftoral/runtime/execution/replays/thread_waits.py resource",
    }
    assert found - NODE_ONLY == guarded


@pytest.mark.parametrize("is_unix", [True, False])
def test_reading_the_start_of_a_file_keeps_its_position(tmp_path, monkeypatch, is_unix):
    """Windows has no `os.pread`."""
    monkeypatch.setattr(platforms, "IS_UNIX", is_unix)
    (path := tmp_path / "file").write_bytes(b"abc")
    with path.open("rb", buffering=0) as file:
        file.read(1)
        assert (platforms.read_start(file.fileno(), 2), file.read()) == (b"ab", b"bc")


def test_without_file_locks_a_folder_is_still_held_by_one(tmp_path, monkeypatch):
    """The second caller is told which file is in the way, and gets the folder once it is free."""
    monkeypatch.setattr(platforms, "IS_UNIX", False)
    monkeypatch.setattr(platforms, "LOCK_WAIT_S", 0)
    with platforms.lock_folder(tmp_path), pytest.raises(UsageError, match="lock exists"):
        platforms.lock_folder(tmp_path).__enter__()
    with platforms.lock_folder(tmp_path):
        assert (tmp_path / platforms.LOCK_FILE).exists()


@pytest.mark.parametrize(
    ("mode", "owner", "member", "exposed"),
    [
        (0o600, True, True, False),
        (0o440, True, True, False),
        (0o440, False, True, False),
        (0o640, False, True, False),
        (0o640, True, True, True),
        (0o440, True, False, True),
        (0o460, False, True, True),
        (0o444, False, True, True),
    ],
)
def test_a_key_may_be_provided_through_a_group(tmp_path, monkeypatch, mode, owner, member, exposed):
    """Kubernetes does so for a Secret in a pod with `fsGroup`."""
    key = tmp_path / "key"
    key.touch()
    key.chmod(mode)
    status = key.stat()
    monkeypatch.setattr(os, "geteuid", lambda: status.st_uid + (not owner))
    monkeypatch.setattr(os, "getegid", lambda: status.st_gid + 1)
    monkeypatch.setattr(os, "getgroups", lambda: [status.st_gid] * member)
    assert platforms.is_exposed(key) is exposed
