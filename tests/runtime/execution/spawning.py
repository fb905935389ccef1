"""Activities that start programs. A worker imports this module, so it imports little."""

import ctypes
import multiprocessing
import os
import signal
import subprocess
import threading
import time
from functools import partial
from pathlib import Path

from raftoral.errors import UsageError
from raftoral.replay.activity.context import current
from raftoral.replay.activity.streams import emit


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


def has_run(file):
    """Return whether an earlier call has written a file."""
    return Path(file).exists()


def work_until_go(file):
    """Note the start, and return once the file `go` exists beside ``file``."""
    note(file, os.getpid())
    while not Path(file).with_name("go").exists():
        time.sleep(0.005)
    return "whole"


def work_until_cancelled(file, then):
    """On the first call, wait for the cancellation and then return or raise."""
    if has_run(file):
        return "whole"
    note(file, os.getpid())
    while not current().cancelled:
        time.sleep(0.005)
    if then == "raise":
        raise ValueError
    return "truncated"


def convert_and_stop(file, then):
    """Start a program, and then fail, or return once it is cancelled."""
    convert(file, "return")
    if then == "fail":
        raise ValueError
    return work_until_cancelled(f"{file}.waiting", then)


def fail():
    """Fail without having started a program."""
    raise ValueError


_attempts = []


def keep_attempt():
    """Keep the context of this attempt beyond its end."""
    _attempts.append(current())


def beat_for_earlier_attempt():
    """Send a heartbeat as a thread that has outlived its attempt would; return whether that is cancelled."""
    thread = threading.Thread(target=_attempts[0].heartbeat, args=("earlier",))
    thread.start()
    thread.join()
    return _attempts[0].cancelled


def interrupt_program():
    """Send SIGINT to this worker and to a program; return the program's exit code."""
    signal.raise_signal(signal.SIGINT)
    with subprocess.Popen(["sleep", "300"]) as program:
        program.send_signal(signal.SIGINT)
    return program.returncode


_helpers = []


def _report_on_request(connection):
    connection.recv()
    emit("earlier")
    current().heartbeat("earlier")
    connection.send(None)


def keep_fork():
    """Start a fork that outlives this attempt."""
    mine, theirs = multiprocessing.Pipe()
    multiprocessing.get_context("fork").Process(target=_report_on_request, args=(theirs,)).start()
    _helpers.append(mine)


def report_beside_earlier_fork():
    """Emit and send a heartbeat, and then have the fork of `keep_fork` do so."""
    emit("own")
    current().heartbeat("own")
    _helpers[0].send(None)
    _helpers[0].recv()


def _emit_large_items(letter):
    for _ in range(20):
        emit(letter * 60_000)


def emit_from_forks():
    """Emit more than the connection buffers, from three forks at once."""
    with multiprocessing.get_context("fork").Pool(3) as pool:
        pool.map(_emit_large_items, "abc")


def errors_in_default_pool():
    """Return what a process that was not forked is told when it emits, and when it asks for the attempt."""
    with multiprocessing.Pool(1) as pool:
        return pool.map(_error_of, [partial(emit, 1), current])


def _error_of(call):
    try:
        call()
    except UsageError as error:
        return str(error)


def print_pid(fails):
    """Print the process id, without ending the line."""
    print(os.getpid(), end=" ")
    if fails:
        raise ValueError


def run_terminated_program():
    """Fail as a program does that gets ``SIGTERM``."""
    subprocess.run(["sh", "-c", "kill $$"], check=True)
