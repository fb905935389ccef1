"""A node's Unix socket, through which other processes of the same user reach it without an address.

The socket is in the data folder, so the folder's path is enough to find the node.
"""

from __future__ import annotations

import errno
import os
import socket
import stat
from pathlib import Path
from typing import Final

from raftoral.errors import Unavailable, UsageError
from raftoral.system.at_fork import close_in_forks
from raftoral.system.platforms import IS_UNIX, anchor, require_unix

UNIX: Final = "unix:"
"""The prefix of a socket's URL."""
NAME: Final = "node.sock"
PATH_BYTES_MAX: Final = 103
"""The longest socket path that all systems accept."""
LISTEN_BACKLOG: Final = 128
"""How many connections may wait to be accepted."""


def socket_of(data: str | Path) -> Path:
    """Return the socket path of the node that uses this data folder.

    The socket is in the folder itself, unless that path would be too long. It is then in a private temporary
    folder. Raises `UsageError` if that folder is not private.
    """
    require_unix("connecting through a data folder")
    path = Path(data).resolve() / NAME
    if len(os.fsencode(path)) <= PATH_BYTES_MAX:
        return path
    import tempfile  # Imported late, because commands rarely need it.
    from hashlib import blake2b

    folder = Path(tempfile.gettempdir()) / f"raftoral-{os.geteuid()}"
    folder.mkdir(mode=0o700, exist_ok=True)
    # The folder may have existed before. It must be no symbolic link, be ours, and give others no permission.
    status = folder.lstat()
    if not stat.S_ISDIR(status.st_mode) or status.st_uid != os.geteuid() or status.st_mode & 0o077:
        # Another user could listen there and impersonate the node.
        raise UsageError(
            f"other users can write to {folder}, where the socket of a node has to be if the path of its data "
            "folder is long; remove it, or use a data folder with a shorter path"
        )
    # The name is a hash of the long path, so that every process derives the same one from the data folder.
    return folder / f"{blake2b(os.fsencode(path), digest_size=12).hexdigest()}.sock"


def anchor_url(url: str, folder: str) -> str:
    """Return ``url``, with the relative path of a socket made absolute against ``folder``.

    ``unix:data/node.sock`` becomes ``unix:/app/data/node.sock``, which survives a change of the working directory. The
    path stays relative if it would become too long for a socket.
    """
    if not url.startswith(UNIX):
        return url
    path = anchor(url.removeprefix(UNIX), folder)
    return f"{UNIX}{path}" if len(os.fsencode(path)) <= PATH_BYTES_MAX else url


def nodes_in(folder: Path) -> list[Path]:
    """Return the sockets of the running nodes whose data folder is ``folder`` or one of its subfolders."""
    if not IS_UNIX:
        return []
    # Every data folder has a file named `lock`.
    locks = [*folder.glob("lock"), *folder.glob("*/lock")]
    return [path for path in (socket_of(lock.parent) for lock in locks) if is_served(path)]


def open_listener(path: Path) -> socket.socket:
    """Return a listening socket at ``path`` that only this user can connect to.

    A stale socket file is replaced. Raises `Unavailable` if another process is listening there, and `UsageError`
    if the socket cannot be created.
    """
    if is_served(path):
        raise Unavailable(f"another process listens at {path}; choose another path")
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        if path.is_socket():
            path.unlink()
        sock.bind(str(path))
        path.chmod(0o600)  # Before listening, so that other users never have a chance to connect.
        sock.listen(LISTEN_BACKLOG)
        # A forked child would otherwise keep listening after this process has ended.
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
        # If the listener is frozen, its queue fills up, and a blocking connect would hang. This one gives EAGAIN.
        sock.setblocking(False)
        return sock.connect_ex(str(path)) in (0, errno.EAGAIN)
