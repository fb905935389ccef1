"""How pytest, the command line and the REPL show slips."""

import os
import re
import subprocess
import sys

import pytest

pytestmark = pytest.mark.long

TESTS = """
from raftoral import testing

@durable
def hidden_state():
    books = []
    yield from Compute("a", lambda: books.__iadd__([1]))
    return books

def test_first(): assert testing.run(library, real=True).result
def test_second(): assert testing.run(library, real=True).result
def test_correct(): testing.run(branch)
def test_replay(): testing.run(hidden_state, real=True)
"""


def python(path, *arguments):
    """Run a module on a file, in the file's folder."""
    environment = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""}
    command = [sys.executable, "-m", *arguments, path.name]
    return subprocess.run(
        command, cwd=path.parent, env=environment, capture_output=True, text=True, check=False
    )


@pytest.mark.in_ci(1)
@pytest.mark.parametrize("failed", [[], ["first", "second", "replay"]])
def test_only_the_setting_fails_tests(failed, write):
    """`-W error` fails none, and each test counts a line that the log has once."""
    path, [line] = write('yield from loan().retry(2, first="1h")  #!\nreturn True')
    path.write_text(path.read_text() + TESTS)
    done = python(
        path, "pytest", "-praftoral.pytest_plugin", "-Werror", f"-oraftoral_strict={bool(failed)}"
    )
    assert re.findall(r"FAILED \S+::test_(\w+)", done.stdout) == failed
    assert done.returncode == bool(failed)
    assert re.search(rf"{path.name}:{line}: .*workflow library: `first`", done.stdout)


@pytest.mark.parametrize("command", ["lint", "check"])
def test_commands_fail_on_a_slip(command, write):
    """That needs no flag."""
    assert python(write("renew()")[0], "raftoral", command).returncode != 0
    assert python(write("yield from renew()")[0], "raftoral", command, "--strict").returncode == 0


def test_strict_lint_fails_on_a_warning(write):
    """Without the flag, a warning leaves the exit code alone."""
    path, _ = write('me = yield from ThisRun()\nyield from Log(f"{me}")')
    assert python(path, "raftoral", "lint").returncode == 0
    assert python(path, "raftoral", "lint", "--strict").returncode == 1


def test_strict_check_fails_on_a_warning_in_rwf(tmp_path):
    """An activity has no timeout."""
    path = tmp_path / "slow.rwf"
    path.write_text("activity a() idempotent\nworkflow w version 1 () { compute a() }\n")
    assert python(path, "raftoral", "check").returncode == 0
    assert python(path, "raftoral", "check", "--strict").returncode == 1


def test_the_repl_warns_once_and_keeps_the_values_of_expressions(write):
    """Each expression replays the run."""
    path, [line] = write(
        'due = yield from Checkpoint("due", False)\nyield from loan().retry(2, first="1h")  #!'
    )
    path.with_name("script").write_text("new library()\np bool(due)\np not due.value\n")
    done = python(path, "raftoral", "debug", "--script", "script")
    assert done.stdout.count(f":{line}: workflow library: `first`") == 1
    assert "False\nnote: in the workflow's code, `due` is a checkpoint's handle" in done.stdout
    assert (done.stdout.count("note: in"), done.stderr) == (1, "")


def test_running_a_file_points_to_the_repl(write):
    """No node listens on this socket."""
    path, _ = write("")
    done = python(path, "raftoral", "run", "--node", "unix:absent.sock")
    assert done.returncode != 0
    assert f"raftoral repl {path.name}" in done.stderr
