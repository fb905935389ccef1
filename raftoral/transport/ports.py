"""Find the process that listens on a TCP port, using /proc.

A node that finds its port taken names that process in its error, so that the operator knows what to stop.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterator

_LISTENING: Final = "0A"
"""The code of the LISTEN state in /proc/net/tcp."""


def describe_listener(port: int) -> str | None:
    """Return ``process 123 (its command line)`` for the process that listens on TCP ``port``.

    Returns None if there is no /proc, no such process, or no permission to inspect it.
    """
    # In /proc/PID/fd, the link of a socket reads like this.
    sockets = {f"socket:[{inode}]" for inode in _inodes(port)}
    if not sockets:
        return None
    for process in Path("/proc").glob("[0-9]*"):
        if _has_socket(process, sockets):
            return f"process {process.name} ({_command(process)})"
    return None


def _inodes(port: int) -> Iterator[str]:
    """Yield the inode of each listening socket on ``port``."""
    for table in ("tcp", "tcp6"):
        try:
            # The first line has the headings.
            lines = Path(f"/proc/net/{table}").read_text().splitlines()[1:]
        except OSError:
            continue  # This system has no /proc, or no IPv6.
        for line in lines:
            fields = line.split()
            local_address, state, inode = fields[1], fields[3], fields[9]
            # The address is in hexadecimal: 127.0.0.1:7400 is `0100007F:1CE8`.
            _, _, hex_port = local_address.rpartition(":")
            if state == _LISTENING and int(hex_port, 16) == port:
                yield inode


def _has_socket(process: Path, sockets: set[str]) -> bool:
    """Return whether the process has one of ``sockets`` open. False if it has ended or cannot be inspected."""
    try:
        return any(str(link.readlink()) in sockets for link in (process / "fd").iterdir())
    except OSError:
        return False


def _command(process: Path) -> str:
    """Return the start of a process's command line."""
    try:
        arguments = (process / "cmdline").read_bytes().split(b"\0")
    except OSError:
        return "unknown"
    return b" ".join(arguments).decode(errors="replace").strip()[:120]
