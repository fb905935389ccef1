"""Lets an activity terminate the processes that it forks, as `multiprocessing.Pool` does.

A fork inherits asyncio's signal handling, and so would ignore ``SIGTERM``.
"""

from __future__ import annotations

import mmap
import os
import signal
import threading
import time
from contextlib import suppress
from functools import partial
from typing import Any

from raftoral.runtime.execution.activities.sigterm import PROGRAM_TERMINATED_S
from raftoral.system.platforms import around_fork


class ForkSignals:
    """Replaces the present ``SIGTERM`` handler in every later fork of this process.

    Create it after the event loop has installed the handlers that stop the process.
    """

    def __init__(self) -> None:
        self._is_stopping = mmap.mmap(-1, 1)  # Shared with the forks.
        self._process = os.getpid()
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, partial(self._note_stop, signal.getsignal(number)))
            # `signal.signal` makes the signal interrupt system calls. Undo that, as the loop had: C code may not expect
            # EINTR.
            signal.siginterrupt(number, False)
        reader, writer = os.pipe()
        os.set_blocking(writer, False)
        relay = partial(self._relay_wakeups, reader, os.dup(signal.set_wakeup_fd(writer)))
        threading.Thread(target=relay, name="raftoral-signals", daemon=True).start()
        self._inherited = signal.getsignal(signal.SIGTERM)
        self._thread = threading.local()
        around_fork(self._block, self._unblock, self._in_fork)

    def _note_stop(self, loop_handler: Any, number: int, frame: object) -> None:
        """Let the forks use the grace period, although a service manager may have signalled them too.

        A callback of the loop would be too late if an async activity blocks that.
        """
        if os.getpid() == self._process:
            self._is_stopping[0] = 1
        loop_handler(number, frame)

    def _relay_wakeups(self, reader: int, loop_fd: int) -> None:
        """Note a stop while the main thread is in a system call, which also delays `_note_stop`."""
        while numbers := os.read(reader, 64):
            if signal.SIGINT in numbers or signal.SIGTERM in numbers:
                self._is_stopping[0] = 1
            with suppress(OSError):
                os.write(loop_fd, numbers)

    def _block(self) -> None:
        """Delay a signal that would arrive before the fork has its handler."""
        self._thread.mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])

    def _unblock(self) -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, self._thread.mask)

    def _in_fork(self) -> None:
        if signal.getsignal(signal.SIGTERM) is self._inherited:
            signal.set_wakeup_fd(-1)
            signal.signal(signal.SIGTERM, self._terminate)
        self._unblock()

    def _terminate(self, number: int, _frame: object) -> None:
        deadline = time.monotonic() + PROGRAM_TERMINATED_S
        while not self._is_stopping[0]:
            if time.monotonic() > deadline:
                signal.signal(number, signal.SIG_DFL)
                signal.raise_signal(number)
            time.sleep(0.01)
