"""A stop that signals every process leaves the forks of activities their grace period."""

import subprocess
import sys

import pytest

PROGRAM = """
import ctypes, os, signal, time
from raftoral.cli.serve import process

async def block_the_loop():
    if not os.fork():
        time.sleep(0.1)
        os.kill(os.getppid(), signal.SIGTERM)
        signal.raise_signal(signal.SIGTERM)
        os._exit(7)
    status = ctypes.c_int()
    assert ctypes.CDLL(None).wait(ctypes.byref(status)) > 0
    print(os.waitstatus_to_exitcode(status.value))

process.run_main(block_the_loop(), 30)
"""


@pytest.mark.long
@pytest.mark.processes
def test_a_fork_learns_of_the_stop_while_the_loop_is_blocked():
    """The loop's thread is in a system call, which must not fail with EINTR."""
    assert subprocess.check_output([sys.executable, "-c", PROGRAM], text=True) == "7\n"
