"""Helper processes start in a host that embeds Python, where `sys.executable` is the host."""

import os
import subprocess
import sys

import pytest

from raftoral import BlockingNode, Compute, Registry, activity, durable
from raftoral.system.platforms import python_command


@activity(process=True)
def process_id() -> int:
    """Return where it runs."""
    return os.getpid()


@durable
def where():
    """Take a step in a process."""
    return (yield from Compute("id", process_id))


@pytest.mark.sampled
@pytest.mark.parametrize("executable", ["/missing/uwsgi", "/missing/python3", "", None])
def test_a_module_runs_with_the_hosts_import_path(executable, monkeypatch, tmp_path):
    """It gets its arguments, and the same environment."""
    (tmp_path / "helper.py").write_text("import sys; print(__name__, sys.argv[1], sys.prefix)")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "executable", executable)
    monkeypatch.setattr(sys, "orig_argv", [])
    output = subprocess.check_output([*python_command("helper", "-P"), "7"], text=True)
    assert output == f"__main__ 7 {sys.prefix}\n"


def test_a_python_outside_the_environment_is_not_trusted(monkeypatch, tmp_path):
    """Under pyuwsgi, `sys.executable` is such a Python, although the process has arguments."""
    (tmp_path / "python3").write_text("#!/bin/sh\necho another environment")
    (tmp_path / "python3").chmod(0o755)
    (tmp_path / "helper.py").write_text("import sys; print(sys.prefix)")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "executable", str(tmp_path / "python3"))
    assert subprocess.check_output(python_command("helper"), text=True) == f"{sys.prefix}\n"


def test_a_missing_interpreter_is_named(monkeypatch):
    """The host is not started in its place."""
    for name in ("executable", "exec_prefix", "base_exec_prefix"):
        monkeypatch.setattr(sys, name, "/missing")
    with pytest.raises(FileNotFoundError, match=r"set `sys\.executable`"):
        python_command("helper")


@pytest.mark.long
@pytest.mark.processes
def test_an_activity_process_starts(monkeypatch):
    """Its step completes."""
    monkeypatch.setattr(sys, "executable", "/missing/uwsgi")
    registry = Registry(workflows=[where], activities=[process_id])
    with BlockingNode(registry, data=":memory:", listen="127.0.0.1:0", groups=1) as node:
        assert node.run(where, timeout=60) != os.getpid()
