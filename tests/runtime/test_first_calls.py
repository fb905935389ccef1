"""The node's loop sends heartbeats, so it must not import modules or build the parser."""

import subprocess
import sys

import pytest

from raftoral.security.keys import create_ring


@pytest.mark.processes
@pytest.mark.parametrize("is_encrypted", [False, pytest.param(True, marks=pytest.mark.long)])
def test_first_calls_load_nothing_on_the_nodes_loop(tmp_path, is_encrypted):
    """Load what a new feature needs with `raftoral.runtime.execution.preload`."""
    if is_encrypted:
        create_ring(tmp_path / "keys")
    for phase in ("deploy", "use"):
        command = [sys.executable, "-m", "tests.runtime.first_calls", tmp_path, phase]
        done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
        assert (done.returncode, done.stdout.split()) == (0, []), done.stderr
