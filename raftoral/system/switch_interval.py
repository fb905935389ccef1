"""Shortens the time for which a thread that has released the GIL waits for one that computes.

A call into SQLite releases the GIL. If another thread is computing, Python lets that one run for its *switch interval*,
5 ms, before the caller continues. So each short statement would take 5 ms. Inside ``with short_switches:``, the wait is
`SWITCH_INTERVAL_S`.
"""

import sys
import threading
from typing import Final

SWITCH_INTERVAL_S: Final = 0.0002


class _SwitchInterval:
    """Shortens the interpreter's switch interval while any thread is in this context."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._users = 0
        """How many threads are in the context. The first sets the interval, and the last restores it."""
        self._original = self._shortened = 0.0

    def __enter__(self) -> None:
        with self._lock:
            self._users += 1
            if self._users == 1:
                self._original = sys.getswitchinterval()
                sys.setswitchinterval(min(self._original, SWITCH_INTERVAL_S))
                # Read it back, since Python may round it.
                self._shortened = sys.getswitchinterval()

    def __exit__(self, *_: object) -> None:
        with self._lock:
            self._users -= 1
            # If the application has set another interval meanwhile, keep that.
            if not self._users and sys.getswitchinterval() == self._shortened:
                sys.setswitchinterval(self._original)


short_switches: Final = _SwitchInterval()
