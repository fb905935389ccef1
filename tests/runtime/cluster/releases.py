"""Running node processes of earlier releases, and upgrading them."""

from __future__ import annotations

import io
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from tests.archives import extract_all

if TYPE_CHECKING:
    from tests.harness.bench.processes import Cluster, Member


EARLIER = {
    1: "de5885096ac063b2b33c14b701f403faa1aab007",
    2: "fb21dc366f0eaf1f093e64e74963256c457186ec",
    3: "f486139a2cb7e365a2eb417b04be82f8bdded3ae",
    4: "89f13d98fc2a131046ebfbe6e8399541dcc39498",
    5: "e5d50e91b293e5112523d8fbff66dcd893a2f427",
    6: "7089956b3fc17e955ce220692e721a6715fb37fc",
    7: "1ed2372b018f3dbb16f62e31f2dd7ab70d9e803f",
    8: "d09777d8d6d89a8b2dc3b290e8cfbb60d9468117",
    9: "ab7d9f134a7ca87b982e2e41a2e226947c7f830e",
}
"""The commit of the first release of each format."""
LAST = EARLIER[9]
LAST_NAME, LAST_FORMAT = "2.0.0", 9
"""The last release, from which the rolling upgrade in CI starts."""
ROOT = Path(__file__).parents[3]


def release_environment(commit: str, folder: Path) -> dict[str, str]:
    """Unpack a commit into ``folder``, and return the environment in which a process runs it."""
    pytest.importorskip("rocksdict", reason="earlier releases have no other storage engine")
    command = [
        "git",
        "-C",
        str(ROOT),
        "archive",
        commit,
        "raftoral",
        "grammar",
        "workflows",
        "repl",
    ]
    try:
        archive = subprocess.run(command, capture_output=True, check=True).stdout
    except OSError, subprocess.CalledProcessError:
        pytest.skip(f"commit {commit[:7]} is missing: this clone lacks the full history")
    with tarfile.open(fileobj=io.BytesIO(archive)) as files:
        extract_all(files, folder)
    shutil.copytree(folder / "repl/raftoral_repl", folder / "raftoral_repl", dirs_exist_ok=True)
    # Safe: what is in the working folder of the process would come first otherwise.
    return {"PYTHONPATH": str(folder), "PYTHONSAFEPATH": "1"}


def restart_with(
    cluster: Cluster, member: Member, release: dict[str, str], *arguments: str, kill: bool = False
) -> None:
    """Start a node again with another release, as an operator would: once the cluster is whole."""
    cluster.wait_full()
    member.kill() if kill else member.stop()
    member.environment, member.arguments = release, arguments
    member.start()
    member.wait_ready(cluster.client)


def run_upgrade(member: Member, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run `raftoral upgrade` against a node."""
    command = [sys.executable, "-m", "raftoral", "upgrade", "--node", member.url, *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
