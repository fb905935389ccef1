"""Each command imports only what it needs, since imports are most of its time."""

import subprocess
import sys

import pytest

from raftoral import BlockingNode, Registry, durable

pytestmark = pytest.mark.long

PROGRAM = """
import sys
from raftoral.cli import main
print(main(sys.argv[1:]), *sys.modules, file=sys.stderr)
"""
NETWORK = ("httpx2", "ssl", "cryptography")
SERVER = ("starlette", "uvicorn", "rocksdict", "raftoral.runtime.node", "raftoral.runtime.engine")
STATE_MACHINES = ("raftoral.machines.execution", "raftoral.machines.cluster.management")


@durable
def nothing():
    """Do nothing."""
    yield from ()


def imported_by(*args):
    """Return the modules that a successful command imports."""
    command = [sys.executable, "-c", PROGRAM, *map(str, args)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True)
    code, *modules = done.stderr.splitlines()[-1].split()
    assert code == "0", done.stderr
    return set(modules)


def test_help_imports_nothing_heavy():
    """It loads neither the network, nor the language, nor Rich."""
    heavy = {*NETWORK, *SERVER, "rich", "asyncio", "lark", "msgspec"}
    assert not imported_by("--help") & heavy


@pytest.mark.parametrize("command", ["check", "fmt"])
def test_commands_for_files_import_no_runtime(command, tmp_path):
    """A `.rwf` file needs none of the effects."""
    file = tmp_path / "greet.rwf"
    file.write_text('workflow greet version 1 () -> string {\n  return "hi"\n}\n')
    heavy = {*NETWORK, *SERVER, *STATE_MACHINES, "raftoral.replay.effects", "rich"}
    assert not imported_by(command, file) & heavy


@pytest.mark.release
def test_commands_for_runs_import_no_node(tmp_path):
    """They need a client, but no state machine and no compiler."""
    registry = Registry(workflows=[nothing])
    with BlockingNode(registry, data=tmp_path, listen="127.0.0.1:0", http="127.0.0.1:0") as node:
        node.run(nothing, id="a")
        for args in (["show", "a"], ["list"], ["run", "nothing"]):
            found = imported_by(*args, "--node", tmp_path)
            assert not found & {*SERVER, *STATE_MACHINES, "lark"}, args
