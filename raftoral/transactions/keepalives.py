"""Makes a step's connection notice within a minute that its server's machine is gone.

If that machine loses power, a statement in flight gets neither a response nor an error. The system's default TCP
keepalive notices that after more than two hours. Ours takes 30 s of silence, and three probes 10 s apart. Unlike a
timeout, a keepalive ends no step that is only slow.
"""

from __future__ import annotations

import socket
from contextlib import suppress
from typing import Any, Final
from weakref import WeakSet

# The option for the silence before the first probe. macOS has the second name.
_IDLE: Final = getattr(socket, "TCP_KEEPIDLE", None) or getattr(socket, "TCP_KEEPALIVE", 0)
_SYSTEM_IDLE_S: Final = 7200
"""The usual default of that option. A lower value is somebody's choice, and is kept."""
IDLE_S, INTERVAL_S, PROBES = 30, 10, 3

_seen: Final[WeakSet[Any]] = WeakSet()
"""The connections that `shorten` has had. A pool hands them out again and again."""


def shorten(driver: Any) -> None:
    """Set the keepalive of a driver's connection, unless the application or the system's operator has chosen one."""
    # The connection may be closed, may not use TCP, or may be of a driver that is not known here.
    with suppress(Exception):
        if driver in _seen:
            return
        _seen.add(driver)
        if type(driver).__module__.startswith("psycopg"):
            # libpq turns keepalives on, unless the application says otherwise. So set only their times.
            with socket.fromfd(driver.fileno(), socket.AF_INET, socket.SOCK_STREAM) as duplicate:
                _set_times(duplicate)
        else:
            own = _socket_of(driver)
            _set_times(own)
            own.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)


def _socket_of(driver: Any) -> Any:
    """Return the socket of asyncpg, pg8000 or PyMySQL. None of them has a public way to it."""
    if (transport := getattr(driver, "_transport", None)) is not None:
        return transport.get_extra_info("socket")
    return getattr(driver, "_usock", None) or getattr(driver, "_sock", None)


def _set_times(connected: Any) -> None:
    if connected.getsockopt(socket.IPPROTO_TCP, _IDLE) >= _SYSTEM_IDLE_S:
        connected.setsockopt(socket.IPPROTO_TCP, _IDLE, IDLE_S)
        connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, INTERVAL_S)
        connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, PROBES)
