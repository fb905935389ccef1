"""A node warns where it would silently run old code, or miss the exit code of a program."""

import pytest

from tests.host.programs import Folder
from tests.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.processes]

PROGRAM = """
import os, subprocess, sys
from raftoral import BlockingNode

def new_node():
    return BlockingNode(data="data", listen="127.0.0.1:0", groups=1, dev=sys.argv[1] == "dev")

with new_node():
    if sys.argv[2] == "a cell":
        new_node().start().stop()
    elif sys.argv[2] == "a reloader":
        subprocess.run([sys.executable, __file__, sys.argv[1], "its child"], check=True)
"""


@pytest.mark.parametrize("mode", ["dev", "production"])
@pytest.mark.parametrize(
    ("second", "warning"),
    [("a cell", "an earlier node of this process"), ("a reloader", "the parent process has")],
)
def test_a_node_warns_in_development_if_no_edit_restarts_its_holder(
    tmp_path, mode, second, warning
):
    """Without `dev`, such processes share a folder on purpose."""
    errors = Folder(tmp_path, program=PROGRAM).run("-W", "error", "program.py", mode, second).stderr
    assert errors.count(warning) == (mode == "dev")


WSGI = """
from raftoral import BlockingNode

BlockingNode(data="data", listen="127.0.0.1:0", groups=1).start()
print("started", flush=True)

def application(environ, start_response): ...
"""


@pytest.mark.parametrize("options", [(), ("--preload",)], ids=["in a worker", "in the master"])
def test_a_node_warns_in_the_master_of_gunicorn(tmp_path, options):
    """A worker's node is silent."""
    folder = Folder(tmp_path, wsgi=WSGI)
    with folder.serve("gunicorn", "--bind", "127.0.0.1:0", *options, "wsgi"):
        until(lambda: "Booting worker" in folder.read("stderr"))
    assert folder.read("stderr").count("`post_fork`") == len(options)
