"""Lets an activity terminate the processes that it forks, as `multiprocessing.Pool` does.

A fork inherits asyncio's signal handling, and so would ignore ``SIGTERM``. But it must not simply die of that signal
either: when a service manager stops the node, it may signal all its processes, and running activities should get the
node's grace period.

So a fork that gets ``SIGTERM`` waits for a second. If the node is stopping by then, the fork carries on.
Otherwise the signal was meant for the fork, which dies. The node tells its forks of a stop through a shared byte.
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
        self._is_stopping = mmap.mmap(-1, 1)
        """One byte of memory that the forks share. It becomes 1 when the node gets a signal to stop."""
        self._process = os.getpid()
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, partial(self._note_stop, signal.getsignal(number)))
            # `signal.signal` makes the signal interrupt system calls. Undo that, as the loop had: C code may not expect
            # EINTR.
            signal.siginterrupt(number, False)
        # Python writes the number of each signal to the *wakeup* descriptor at once, even if it cannot run a handler
        # yet. Put a pipe in the place of the loop's descriptor, and let a thread pass the numbers on.
        reader, writer = os.pipe()
        os.set_blocking(writer, False)
        relay = partial(self._relay_wakeups, reader, os.dup(signal.set_wakeup_fd(writer)))
        threading.Thread(target=relay, name="raftoral-signals", daemon=True).start()
        self._inherited = signal.getsignal(signal.SIGTERM)
        """The handler that a fork inherits, unless the application replaces it."""
        self._thread = threading.local()
        """Keeps the signal mask of each thread while it forks."""
        # These run before each fork, after it in the parent, and after it in the child.
        around_fork(self._block, self._unblock, self._in_fork)

    def _note_stop(self, loop_handler: Any, number: int, frame: object) -> None:
        """Handle a signal: tell the forks that the node is stopping, and call the loop's own handler.

        A callback on the loop would be too late if an async activity blocks the loop.
        """
        if os.getpid() == self._process:
            self._is_stopping[0] = 1
        loop_handler(number, frame)

    def _relay_wakeups(self, reader: int, loop_fd: int) -> None:
        """Pass signal numbers on to the loop, and tell the forks of a stop. This runs in its own thread.

        It works even while the main thread is in a system call, which delays `_note_stop`.
        """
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
        """Install `_terminate` in a new fork, unless the application has set its own handler."""
        if signal.getsignal(signal.SIGTERM) is self._inherited:
            # Otherwise the fork's signals would reach the node's pipe, and stop the node.
            signal.set_wakeup_fd(-1)
            signal.signal(signal.SIGTERM, self._terminate)
        self._unblock()

    def _terminate(self, number: int, _frame: object) -> None:
        """Handle ``SIGTERM`` in a fork: die of it, unless the node turns out to be stopping."""
        deadline = time.monotonic() + PROGRAM_TERMINATED_S
        while not self._is_stopping[0]:
            if time.monotonic() > deadline:
                signal.signal(number, signal.SIG_DFL)
                signal.raise_signal(number)
            time.sleep(0.01)
