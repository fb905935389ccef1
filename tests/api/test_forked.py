"""A process that was forked from the one with the node."""

import subprocess
import sys

import pytest

SCRIPT = """
import os, sys
from raftoral import BlockingNode, Unavailable
from raftoral.api import workers

workers.RETRY_TIMEOUT_S = 0.5
settings = {"data": "data", "listen": "127.0.0.1:0", "groups": 1}
node = BlockingNode(**settings).start()
stopped, tell = os.pipe()
if (child := os.fork()) == 0:
    os.read(stopped, 1)
    try:
        BlockingNode(**settings).start()
    except Unavailable as error:
        print(error, flush=True)
    os._exit(0)
node.stop()
os.write(tell, b".")
os.waitpid(child, 0)
"""


@pytest.mark.release
@pytest.mark.processes
def test_it_never_takes_over(tmp_path):
    """Not even when the folder is free."""
    done = subprocess.run(
        [sys.executable, "-c", SCRIPT],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.stdout.startswith("this process has no node"), done.stderr
