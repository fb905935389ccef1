"""Lets an activity terminate the processes that it forks, as `multiprocessing.Pool` does.

A fork inherits asyncio's signal handling: it would ignore ``SIGTERM``, and before Python 3.12 pass it on to the node.
"""

from __future__ import annotations

import mmap
import signal
import threading
import time

from raftoral.runtime.execution.activities.sigterm import PROGRAM_TERMINATED_S
from raftoral.system import around_fork


class ForkSignals:
    """Replaces the present ``SIGTERM`` handler in every later fork of this process."""

    def __init__(self) -> None:
        self._inherited = signal.getsignal(signal.SIGTERM)
        self._is_stopping = mmap.mmap(-1, 1)  # Shared with the forks.
        self._thread = threading.local()
        around_fork(self._block, self._unblock, self._in_fork)

    def note_stop(self) -> None:
        """Let the forks use the grace period, although a service manager may have signalled them too."""
        self._is_stopping[0] = 1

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
