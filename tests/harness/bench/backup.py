"""`make bench-backup`: backup and restore of 200 MB and of 2 GB. Time may grow with the size, and memory may not.

One node with default settings holds completed runs whose inputs do not compress. It is restarted before each backup,
so that its peak memory is that of the backup and not of the runs. Needs 7 GB of temporary disk space.
"""

from __future__ import annotations

import asyncio
import base64
import os
import shutil
import subprocess
import sys
import tempfile
import time
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

import httpx

from raftoral import Client, Flow, Log, Node, Registry, durable
from tests.harness.bench.processes import Member, free_port

if TYPE_CHECKING:
    from collections.abc import Iterator

INPUT_BYTES = 50_000
RUNS = (4_000, 40_000)
GROWTH_MAX = {"s": 12.0, "MB": 1.5}
"""By what factor each time and each peak of memory may grow with ten times the data."""


@durable("bench.keep")
def keep(text: str) -> Flow[int]:
    """Store an input."""
    yield from Log("stored")
    return len(text)


registry = Registry(workflows=[keep])


async def _fill(data: Path, numbers: Iterator[int]) -> None:
    async def caller() -> None:
        for number in numbers:
            text = base64.b64encode(os.urandom(INPUT_BYTES * 3 // 4)).decode()
            await node.run(keep, text, id=f"run-{number}")

    async with Node(registry, data=data, listen="127.0.0.1:0") as node:
        await asyncio.gather(*(caller() for _ in range(64)))


def _peak_mb(process: subprocess.Popen[bytes]) -> float:
    """Return the peak resident memory so far; 0 once the process has ended."""
    status = Path(f"/proc/{process.pid}/status").read_text()
    return int(status.partition("VmHWM:")[2].partition("kB")[0] or 0) * 1024 / 1e6


def _command(*words: object) -> tuple[float, float]:
    """Return the seconds and peak memory of a command. `ru_maxrss` would include this process's."""
    began, peak = time.monotonic(), 0.0
    with subprocess.Popen([sys.executable, "-m", "raftoral", *map(str, words)]) as process:
        while process.poll() is None:
            time.sleep(0.01)
            peak = _peak_mb(process) or peak
    assert process.returncode == 0, words
    return time.monotonic() - began, peak


@contextmanager
def _node(folder: Path, number: int) -> Iterator[Member]:
    addresses = (f"127.0.0.1:{free_port()}" for _ in range(2))
    member = Member(number, folder, *addresses, app=Path(__file__))
    member.start()
    try:
        with httpx.Client() as client:
            member.wait_ready(client, 120)
        yield member
    finally:
        member.kill()


def _measure(folder: Path, runs: int) -> dict[tuple[str, str], float]:
    """Back up node 1, restore the file as node 2, and count the runs there."""
    file, restored = folder / "backup", folder / "node-2"
    with _node(folder, 1) as node:
        backup_s, backup_mb = _command("backup", file, "--node", node.url)
        node_mb = _peak_mb(node.process)
    restore_s, restore_mb = _command("restore", file, "--data", restored)
    file.unlink()
    with _node(folder, 2) as node, Client(node.url) as client:
        assert [(each.status, each.runs) for each in client.count("status")] == [
            ("completed", runs)
        ]
    shutil.rmtree(restored)
    return {
        ("backup", "s"): backup_s,
        ("restore", "s"): restore_s,
        ("peak memory of the node", "MB"): node_mb,
        ("peak memory of backup", "MB"): backup_mb,
        ("peak memory of restore", "MB"): restore_mb,
    }


def main() -> int:
    """Print the figures; return 1 if one grows too much."""
    found, stored = [], 0
    with tempfile.TemporaryDirectory() as folder:
        for runs in RUNS:
            asyncio.run(_fill(Path(folder, "node-1"), iter(range(stored, runs))))
            found.append(_measure(Path(folder), runs))
            stored = runs
    (small, large), code = found, 0
    for (name, unit), before in small.items():
        after, limit = large[name, unit], GROWTH_MAX[unit]
        code |= after > limit * before
        print(
            f"{name}: {before:.1f} {unit}, then {after:.1f} {unit}: {after / before:.2f} times, of at most {limit:g}"
        )
    return code


if __name__ == "__main__":
    from tests.harness.bench import (
        backup,  # The workflow is registered under the name of its module.
    )

    sys.exit(backup.main())
