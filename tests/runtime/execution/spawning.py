"""Activities that start programs. A worker imports this module, so it imports little."""

import ctypes
import os
import signal
import time
from pathlib import Path

from raftoral.replay.context import current


def note(file, *pids):
    """Write process ids to a file, which appears only when it is complete."""
    Path(f"{file}.new").write_text(" ".join(map(str, pids)))
    Path(f"{file}.new").rename(file)


def convert(file, then):
    """Start a program that runs for long, and then return, wait, hold the GIL or die."""
    note(file, os.getpid(), os.posix_spawnp("sleep", ["sleep", "300"], os.environ))
    if then == "wait":
        signal.pause()
    elif then == "hold the GIL":
        ctypes.PyDLL(None).sleep(300)
    elif then == "die":
        current().heartbeat("last")
        os.kill(os.getpid(), signal.SIGKILL)
    return os.getpid()


def fork_and_die(file):
    """Leave the connection open in a fork that has its own session, and exit."""
    ready, tell = os.pipe()
    if not (child := os.fork()):
        os.setsid()
        os.write(tell, b".")
        time.sleep(300)
        os._exit(0)
    os.read(ready, 1)
    note(file, child)
    os._exit(7)


def pid():
    """Return the id of the worker."""
    return os.getpid()
