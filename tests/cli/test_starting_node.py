"""A command that is typed while its node starts."""

import time
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from raftoral import BlockingNode, Registry
from raftoral.cli import main
from raftoral.cli.shared import options


@pytest.mark.long
@pytest.mark.parametrize("arguments", [[], ["--node", "data"]])
def test_a_command_waits_for_a_local_node(arguments, tmp_path, monkeypatch):
    """The node starts during the command's first pause, and is reached without a token."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("RAFTORAL_NODE", raising=False)
    (tmp_path / "data").mkdir()
    probe = options._is_listening
    monkeypatch.setattr(options, "_is_listening", lambda url: "unix:" in url and probe(url))
    with ExitStack() as stack:

        def start(_seconds):
            stack.enter_context(BlockingNode(Registry(), data="data", groups=1))

        monkeypatch.setattr(options, "time", SimpleNamespace(**{**vars(time), "sleep": start}))
        assert main(["list", *arguments]) == 0
