"""Nodes that `raftoral start` runs as processes."""

from __future__ import annotations

import contextlib
import signal
import subprocess
import sys
import time
from typing import TYPE_CHECKING

from tests.harness.bench.processes import free_port

if TYPE_CHECKING:
    from collections.abc import Iterator


def free_address() -> str:
    """Return a loopback address that nobody listens on."""
    return f"127.0.0.1:{free_port()}"


class Started:
    """One `raftoral start`; its first line has been read."""

    def __init__(self, *args: str) -> None:
        self.process = subprocess.Popen(
            [sys.executable, "-m", "raftoral", *args],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        assert self.process.stdout is not None
        self.line = self.process.stdout.readline()

    def stop(self, number: int = signal.SIGTERM) -> tuple[int, float, str]:
        """Send a signal; return the exit code, the seconds that it took, and what stderr said."""
        begun = time.monotonic()
        self.process.send_signal(number)
        _, err = self.process.communicate(timeout=20)
        return self.process.returncode, time.monotonic() - begun, err


@contextlib.contextmanager
def started(*args: str) -> Iterator[Started]:
    """A node that is gone afterwards, whatever the test did."""
    node = Started(*args)
    try:
        yield node
    finally:
        if node.process.poll() is None:
            node.process.kill()
        node.process.communicate()
