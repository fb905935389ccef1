"""Ports and networks that no other test process uses, also while a killed node has released its port."""

import fcntl
import os
import socket
import tempfile
from itertools import cycle, islice

# Below the ports of the demo, and those of outgoing connections.
HUNDREDS = range(100, 120)
PORTS = range(12_000, 20_000)
NETWORKS = range(1, 255)

_CLAIMS = os.open(
    f"{tempfile.gettempdir()}/raftoral-test-ports-{os.getuid()}", os.O_CREAT | os.O_RDWR, 0o600
)
_untried = islice(cycle(PORTS), os.getpid() * 4_637 % len(PORTS), None)


def _claim(number: int) -> bool:
    """Reserve a number until this process ends, by a lock on that byte. Return false if another process has it."""
    try:
        fcntl.lockf(_CLAIMS, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, number)
    except BlockingIOError, PermissionError:
        return False
    return True


def claim_port(port: int) -> bool:
    """Reserve a port of loopback, and return whether this process may listen on it."""
    if not _claim(port):
        return False
    with socket.socket() as probe:
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True


def next_port() -> int:
    """Return a reserved port, each time another one."""
    return next(filter(claim_port, islice(_untried, len(PORTS))))


def free_hundreds(*ends: int) -> tuple[str, str]:
    """Return two numbers that can stand for 74 in ports with these ends."""
    free = (str(each) for each in HUNDREDS if all(claim_port(100 * each + end) for end in ends))
    return next(free), next(free)


def own_network() -> int:
    """Return a byte for the IP addresses of this process's nodes, which can then keep their default ports."""
    return next(filter(_claim, NETWORKS))
