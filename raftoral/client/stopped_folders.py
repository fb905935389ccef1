"""Says how to start the node that a request has not found.

A script runs a node in the data folder ``data``. One of its runs waits for an operator, the script ends, and the node
with it. The user types a command to look at that run, and no node responds. The usual advice, `raftoral dev`, would
open another folder, which lacks the run. So if the data folder of a stopped node is nearby, the advice names it.
"""

from __future__ import annotations

import shlex
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftoral.client.wire import DEFAULT_URL
from raftoral.errors import UsageError
from raftoral.storage.folder import has_data
from raftoral.transport.unix import is_served, socket_of

if TYPE_CHECKING:
    from raftoral.client.wire import Address

_DEV_FOLDER: Final = ".raftoral"
_IN_DJANGO: Final = "(in Django, `manage.py raftoral start`)"


def how_to_start(node: Address) -> str:
    """Return the advice for an address at which no node listens, without a final period."""
    # The folder of `raftoral dev` needs no special advice, since that command opens it.
    folders = [each for each in _stopped_folders(node) if _DEV_FOLDER not in each.parts]
    if not folders:
        return f"Start one with `raftoral dev` {_IN_DJANGO}"
    folder, *further = folders
    others = f", like those of {', '.join(map(str, further[:3]))}" if further else ""
    return (
        f"The node of the folder {folder} is stopped{others}. Start its application again, or run "
        f"`raftoral start --app FILE.py --data {shlex.quote(str(folder))}` with the file of its workflows "
        f"{_IN_DJANGO}"
    )


def _stopped_folders(node: Address) -> list[Path]:
    """Return the data folders whose stopped nodes the address may mean.

    For a Unix socket (``node.path``), that is the socket's own folder. For the default URL, it is any data folder
    without a running node that is the working folder or directly in it.
    """
    # Any other URL may be on another machine, so the folders here say nothing about it.
    if node.path is None and node.url != DEFAULT_URL:
        return []
    # This is only advice, so a folder that cannot be read must not hide the original error.
    with suppress(OSError, UsageError):
        if node.path is not None and has_data(str(folder := Path(node.path).parent)):
            return [folder.relative_to(Path.cwd()) if folder.is_relative_to(Path.cwd()) else folder]
        nearby = [each for each in (Path(), *sorted(Path().iterdir())) if has_data(str(each))]
        # A socket's path has a length limit, so the socket of a deeply nested folder is outside that folder. Find such
        # a folder by comparing its socket's path.
        return [
            each
            for each in nearby
            if node.path in (None, str(socket := socket_of(each))) and not is_served(socket)
        ]
    return []
