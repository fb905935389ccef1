"""Refuses to share a data folder whose node no edit or deploy restarts, since runs would execute its old code.

If a data folder already has a node, a second one only forwards its calls to that *holder* (`raftoral.api.workers`).
That is right for the processes of one web server, and a trap in two cases:

- A notebook runs its cell again after an edit. The new node would forward to the first, in the same process.
- Flask's reloader imports the application, and so starts a node, before it starts the serving process. An edit restarts
  only that child, which would forward to its parent.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftoral.errors import UsageError
from raftoral.storage.engine import can_open
from raftoral.system.loggers import OwnLogger

if TYPE_CHECKING:
    from raftoral.registry.app import Registry

log = OwnLogger("raftoral.workers")

RELOADER_VARIABLES: Final = ("WERKZEUG_RUN_MAIN", "RUN_MAIN", "BOTTLE_CHILD")
"""What the reloaders of Flask, Django and Bottle set in the process that they restart."""

_AS_CLIENT: Final = 'To call that node as it is, pass role="client"'


def check_own_holder(data: str, held: Registry, new: Registry, *, dev: bool) -> None:
    """Raise `UsageError` if a second node of this process has a function that the first one lacks.

    ``held`` is the registry of the first node, which has the folder, and ``new`` that of the second. With ``dev``, any
    second node is refused, since later edits would not reach the first.
    """
    if dev or not _functions_of(new) <= _functions_of(held):
        raise UsageError(
            f"an earlier node of this process has the data folder {data}, so runs would execute its code, without "
            f"your edits. Call its `stop()` first, or restart the process or the kernel. {_AS_CLIENT}"
        )


def _functions_of(registry: Registry) -> set[object]:
    workflows = {each.function for each in registry.workflows.values()}
    return {*workflows, *(each.function for each in registry.activities.values())}


def check_other_holder(data: str, process: str, *, dev: bool) -> None:
    """Raise `UsageError` if ``process``, which has the folder, is this one's reloader."""
    # `process` is a process id, and only our parent can be our reloader. `can_open` is false in a fork of a process
    # that has opened a node's storage. Such a fork has the code of its parent, so forwarding is right.
    if process != str(os.getppid()) or not can_open():
        return
    advice = (
        "Start the node only in the serving process, as with `lifespan`, or turn the reloader off"
    )
    if any(os.environ.get(each) and not _parent_has(each) for each in RELOADER_VARIABLES):
        raise UsageError(
            f"the reloader has started a node on the data folder {data}, so runs would miss your edits. {advice}"
        )
    if dev:
        log.warning(
            "the parent process has the data folder %s. If it is a reloader, runs miss your edits. %s",
            data,
            advice,
        )


def _parent_has(variable: str) -> bool:
    """Return whether the parent process is known to have a reloader's variable too.

    The parent is then the serving process, and this one is a program that it has started.
    """
    with suppress(OSError):  # Not every system has /proc.
        entries = Path(f"/proc/{os.getppid()}/environ").read_bytes().split(b"\0")
        return any(each.startswith(f"{variable}=".encode()) for each in entries)
    return False
