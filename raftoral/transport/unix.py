"""The Unix socket of a node, by which other processes of its user reach it without an address.

Owns where it is: beside the data, so that who knows the data folder finds the node.
"""

from __future__ import annotations

import os
import socket
import stat
from pathlib import Path
from typing import Final

from raftoral.at_fork import close_in_forks
from raftoral.errors import Unavailable, UsageError
from raftoral.system import IS_UNIX, require_unix

UNIX: Final = "unix:"
"""How the URL of a socket begins."""
NAME: Final = "node.sock"
PATH_BYTES_MAX: Final = 103
"""The longest path of a socket that all systems take."""
WAITING_MAX: Final = 128
"""How many connections the kernel keeps until they are accepted."""


def socket_of(data: str | Path) -> Path:
    """Return the path of the socket of the node that has this data folder.

    It is in the folder. If that makes it too long for a socket, it is in a private folder for temporary
    files; `UsageError` if that folder is not private.
    """
    require_unix("connecting by a data folder")
    path = Path(data).resolve() / NAME
    if len(os.fsencode(path)) <= PATH_BYTES_MAX:
        return path
    import tempfile  # Late, with the next one, because commands seldom need them.
    from hashlib import blake2b

    folder = Path(tempfile.gettempdir()) / f"raftoral-{os.geteuid()}"
    folder.mkdir(mode=0o700, exist_ok=True)
    status = folder.lstat()
    if not stat.S_ISDIR(status.st_mode) or status.st_uid != os.geteuid() or status.st_mode & 0o077:
        # Another user could listen there in the place of the node.
        raise UsageError(
            f"other users can write to {folder}, where the socket of a node has to be if the path of its data "
            "folder is long; remove it, or use a data folder with a shorter path"
        )
    return folder / f"{blake2b(os.fsencode(path), digest_size=12).hexdigest()}.sock"


def nodes_in(folder: Path) -> list[Path]:
    """Return the sockets of the nodes that run here with ``folder`` as data folder, or one in it."""
    if not IS_UNIX:
        return []
    locks = [*folder.glob("lock"), *folder.glob("*/lock")]
    return [path for path in (socket_of(lock.parent) for lock in locks) if is_served(path)]


def listener(path: Path) -> socket.socket:
    """Return a socket at ``path`` that only this user can connect to.

    It takes the place of one that no process listens to any more. Raises `Unavailable` if one does, and
    `UsageError` if there can be no socket.
    """
    if is_served(path):
        raise Unavailable(f"another process listens at {path}; choose another path")
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        if path.is_socket():
            path.unlink()
        sock.bind(str(path))
        path.chmod(0o600)  # Before it listens, so that there is no moment for others.
        sock.listen(WAITING_MAX)
        close_in_forks(sock.fileno())
    except OSError as error:
        sock.close()
        raise UsageError(f"cannot listen at {path}: {error}") from None
    return sock


def is_served(path: Path) -> bool:
    """Return whether a process listens at ``path``."""
    if not path.is_socket():
        return False
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as sock:
        return sock.connect_ex(str(path)) == 0
