"""`backup` and `restore` with more data than one chunk holds."""

from __future__ import annotations

import os
import sys

import pytest

from raftoral import BlockingNode
from raftoral.cli import main

ECHO = "workflow echo version 1 (text: string) -> string { return text }"


@pytest.mark.long
@pytest.mark.parametrize("is_terminal", [False, True])
def test_a_backup_of_many_chunks_is_restored(tmp_path, capsys, monkeypatch, is_terminal) -> None:
    """A terminal gets the progress, a pipe does not; a file that is damaged in a chunk is refused as such."""
    old, new, file = tmp_path / "old", tmp_path / "new", tmp_path / "all.backup"
    texts = {f"r{number}": os.urandom(40_000).hex() for number in range(8)}
    monkeypatch.setattr(sys.stderr, "isatty", lambda: is_terminal)
    monkeypatch.setenv("TERM", "xterm")
    with BlockingNode(data=old, listen="127.0.0.1:0", groups=1) as node:
        node.deploy(ECHO)
        for run_id, text in texts.items():
            node.start_run("echo", [text], id=run_id).result()
        assert main(["backup", str(file), "--node", str(old)]) == 0
    assert main(["restore", str(file), "--data", str(new)]) == 0
    shown = capsys.readouterr().err
    assert [word in shown for word in ("backing up", "checking", "restoring")] == [is_terminal] * 3
    with BlockingNode(data=new, listen="127.0.0.1:0") as node:
        assert {run_id: node.show(run_id).result for run_id in texts} == texts

    data = file.read_bytes()
    first_pair = data.index(b"\x01\x00\x00\x00", data.index(b"C", 40)) + 1
    file.write_bytes(data[:first_pair] + b"\xff" + data[first_pair + 1 :])
    assert main(["restore", str(file), "--data", str(tmp_path / "bad")]) == 1
    assert "is damaged; use another one" in capsys.readouterr().err
    assert not (tmp_path / "bad").exists()
