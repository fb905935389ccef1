"""``SIGTERM`` for a process that an activity has forked."""

import subprocess
import sys

import pytest

pytestmark = [pytest.mark.long, pytest.mark.processes]

PROGRAM = """
import asyncio, multiprocessing, os, signal, sys, threading, time
from raftoral.cli.serve.process import run_main

def work():
    is_deploy = sys.argv[1] == "deploy"
    fork = multiprocessing.get_context("fork")
    child = fork.Process(target=time.sleep, args=[2 if is_deploy else 30])
    child.start()
    child.terminate()
    if is_deploy:
        os.kill(os.getpid(), signal.SIGTERM)
    # Python handles a signal in a fork of a thread only if that interrupts a system call. So repeat an early one.
    while child.join(3) or child.is_alive():
        child.terminate()
    print(child.exitcode)

async def serve():
    (thread := threading.Thread(target=work)).start()
    await asyncio.to_thread(thread.join)
    print("serving")

run_main(serve(), 60)
"""


@pytest.mark.parametrize(("cause", "expected"), [("own", ["-15", "serving"]), ("deploy", ["0"])])
def test_a_fork_ends_alone_or_uses_the_grace_period(cause, expected):
    """Its signal does not stop the node, and that of a deploy does not end its work."""
    output = subprocess.check_output([sys.executable, "-c", PROGRAM, cause], text=True)
    assert output.split() == expected
