"""A node that crashes in native code leaves a trace."""

import resource
import signal

import pytest

from tests.cli.processes import started

pytestmark = pytest.mark.processes


@pytest.mark.long
def test_a_segmentation_fault_logs_the_stacks(monkeypatch):
    """The process still ends by the signal, so that its supervisor sees the cause."""
    monkeypatch.delenv("PYTHONFAULTHANDLER", raising=False)
    with started(
        "start", "--data", ":memory:", "--listen", "127.0.0.1:0", "--http", "127.0.0.1:0"
    ) as node:
        if hasattr(resource, "prlimit"):
            resource.prlimit(node.process.pid, resource.RLIMIT_CORE, (0, 0))
        code, _, log = node.stop(signal.SIGSEGV)
    assert code == -signal.SIGSEGV
    assert "Fatal Python error: Segmentation fault" in log
    assert "in run_until_signal" in log
