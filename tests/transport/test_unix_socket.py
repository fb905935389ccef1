"""Finding out whether a process listens at a socket's path."""

import socket
import sys
from pathlib import Path

import pytest

from raftoral.transport.unix import is_served


@pytest.mark.skipif(sys.platform != "linux", reason="other systems refuse a full backlog")
def test_a_frozen_listener_does_not_block_the_caller(tmp_path, monkeypatch):
    """A web process asks while its transaction is open."""
    monkeypatch.chdir(tmp_path)
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind("node.sock")
        listener.listen(1)
        assert all(is_served(Path("node.sock")) for _ in range(10))
    assert not is_served(Path("node.sock"))
