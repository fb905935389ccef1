"""What the commands say about a run that a bug has parked after its clean-up."""

import pytest

from raftoral import BlockingNode, Compute, Registry, RunParked, activity, durable
from raftoral.cli import main

pytestmark = pytest.mark.long


@activity("pay")
def pay(what: str) -> None:
    """Do nothing."""


@durable
def rental(days: int):
    """Alert on every exception."""
    yield from Compute("hold", pay, "hold")
    try:
        return 900 // days
    except Exception:  # raftoral: allow RPY36 because the bug must take this step
        yield from Compute("release", pay, "release")
        raise


def test_show_and_fork_name_the_clean_up(monkeypatch, capsys):
    """A fork that keeps the clean-up gets no warning."""
    registry = Registry(workflows=[rental], activities=[pay])
    with BlockingNode(
        registry, data=":memory:", trust="user", listen="127.0.0.1:0", http="127.0.0.1:0"
    ) as node:
        monkeypatch.setenv("RAFTORAL_NODE", node.node.url)
        with pytest.raises(RunParked):
            node.run(rental, 0, id="r")
        assert main(["show", "r"]) == 0
        shown = " ".join(capsys.readouterr().out.split())
        assert "its clean-up has already run" in shown
        assert "Nothing is compensated" not in shown
        for at, warns in (("2", True), ("3", False)):
            assert main(["fork", "r", "--at", at, "--id", f"at-{at}"]) == 0
            assert (
                "warning: run r took the clean-up step `release`" in capsys.readouterr().err
            ) is warns
