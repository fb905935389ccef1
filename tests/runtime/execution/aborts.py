"""Aborts code that takes locks. It needs no pytest, so that any Python can run it: ``python -m ... ROUNDS``."""

import importlib
import logging
import logging.handlers
import os
import queue
import sys
import threading
import time
from contextlib import contextmanager, suppress
from unittest.mock import patch

from raftoral.runtime.execution.replays import watchdog as module
from raftoral.runtime.execution.replays.watchdog import StepTooLong, Watchdog

lock, items = threading.Lock(), queue.Queue()
log = logging.Logger("aborts")
log.addHandler(logging.FileHandler(os.devnull, delay=True))
log.addHandler(logging.handlers.QueueHandler(items))


@contextmanager
def _locked():
    with lock:
        yield


class _Stream:
    def write(self, text):
        with _locked():
            return len(text)


def _acquire_by_hand():
    lock.acquire()
    try:
        os.getpid()
    finally:
        lock.release()


def _enter_block():
    with lock:
        pass


def _import():
    importlib.import_module("colorsys")
    with suppress(ImportError):
        importlib.import_module("json.missing")


CALLS = {
    "log": lambda: (log.warning("a line"), items.get()),
    "get a logger": lambda: logging.getLogger("aborts").debug("disabled"),
    "print": lambda: print("a line", file=_Stream()),
    "queue": lambda: (items.put(1), items.get()),
    "acquire": _acquire_by_hand,
    "with": _enter_block,
    "import": _import,
}


@contextmanager
def watching():
    """Yield a watchdog with a short limit."""
    watchdog, usual = Watchdog(0.002, 0.001), sys.getswitchinterval()
    watchdog.blocked_s = 0.0
    watchdog.start()
    sys.setswitchinterval(0.0002)
    try:
        with patch.object(module, "IMPORT_S", 0.002):
            yield watchdog
    finally:
        sys.setswitchinterval(usual)
        watchdog.stop()
        log.handlers[0].close()


def abort_loops(call, rounds):
    """Abort a loop of calls, after which another thread must be able to make the call."""
    # With checks this frequent, a busy machine could use up the careful aborts.
    with watching() as watchdog, patch.object(module, "CAREFUL_ABORTS", sys.maxsize):
        for _ in range(rounds):
            with suppress(StepTooLong), watchdog:
                _repeat(call)
            watchdog.reset()
            other = threading.Thread(target=call, daemon=True)
            other.start()
            other.join(30)
            assert not other.is_alive(), "a lock is still taken"


def _repeat(call):
    while True:
        call()


def abort_wait(call):
    """Abort a call many times while it waits for the lock."""

    def release():
        while watchdog.aborts <= module.CAREFUL_ABORTS + 1 and not ended.is_set():
            time.sleep(0.001)
        module.CAREFUL_ABORTS = sys.maxsize
        lock.release()

    ended, other = threading.Event(), threading.Thread(target=release, daemon=True)
    with watching() as watchdog, patch.object(module, "CAREFUL_ABORTS", 3):
        lock.acquire()
        other.start()
        with suppress(StepTooLong), watchdog:
            call()
        ended.set()
        other.join()
        assert not lock.locked()


def _spin():
    while True:
        pass


def _recurse(depth=100):
    return depth and _recurse(depth - 1) + _recurse(depth - 1)


def _spin_in_blocks():
    while True:
        with lock:
            pass


ENDLESS = [_spin, _recurse, _spin_in_blocks, lambda: any(iter(lambda: 0, 1))]


def abort_endless(call):
    """Abort a call that never returns."""
    with watching() as watchdog, suppress(StepTooLong), watchdog:
        call()
    assert not lock.locked()


if __name__ == "__main__":
    for name, each in CALLS.items():
        print(name, end=", ", flush=True)
        abort_loops(each, int(sys.argv[1]))
    for name in ("print", "acquire", "with"):
        abort_wait(CALLS[name])
    for each in ENDLESS:
        abort_endless(each)
    print("no lock is taken")
