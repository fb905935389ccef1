"""A node is refused where it would silently run old code, or miss the exit code of a program."""

import pytest

from tests.host.programs import Folder

pytestmark = [pytest.mark.long, pytest.mark.processes]

PROGRAM = """
import os, subprocess, sys
from raftoral import BlockingNode, Registry, UsageError, activity

def registry():
    return Registry(activities=[activity("price")(lambda: 1)])

def start(name, code, **options):
    try:
        BlockingNode(code, data="data", listen="127.0.0.1:0", groups=1, **options).start().stop()
    except UsageError as error:
        print(name, "is refused:", error)

if len(sys.argv) > 1:
    start(sys.argv[1], registry())
    sys.exit()
with BlockingNode(first := registry(), data="data", listen="127.0.0.1:0", groups=1):
    start("same", first)
    start("dev", first, dev=True)
    start("edited", registry())
    start("client", registry(), role="client")
    for name, variables in ("script", {}), ("served", {"WERKZEUG_RUN_MAIN": "true"}):
        subprocess.run([sys.executable, __file__, name], check=True, env=os.environ | variables)
"""


@pytest.mark.in_ci(1)
@pytest.mark.parametrize("is_served", [False, True])
def test_a_node_is_refused_if_no_edit_restarts_its_holder(tmp_path, is_served):
    """A program of a process that a reloader has started inherits the variable, and is no such process itself."""
    folder = Folder(tmp_path, program=PROGRAM)
    folder.env |= {"WERKZEUG_RUN_MAIN": "true"} if is_served else {}
    refused = {each.split()[0] for each in folder.run("program.py").stdout.splitlines()}
    assert refused == {"dev", "edited", *([] if is_served else ["served"])}


WSGI = """
from raftoral import BlockingNode

BlockingNode(data="data", listen="127.0.0.1:0", groups=1).start()
print("started", flush=True)

def application(environ, start_response): ...
"""


HOOKS = {
    "post_fork": "def post_fork(server, worker): import wsgi",
    "when_ready": "def when_ready(server): import wsgi",
    "preload": "preload_app = True",
}


@pytest.mark.in_ci(1)
@pytest.mark.parametrize("where", HOOKS)
def test_a_node_is_refused_in_the_master_of_gunicorn(tmp_path, where):
    """The hook that the error names works."""
    folder = Folder(tmp_path, wsgi=WSGI, hooks=HOOKS[where])
    words = ["gunicorn", "--bind", "127.0.0.1:0", "-c", "hooks.py", "wsgi"]
    if where == "post_fork":
        with folder.serve(*words):
            assert (tmp_path / "data").exists()
    else:
        assert "`post_fork`" in folder.run("-m", *words, check=False).stderr
