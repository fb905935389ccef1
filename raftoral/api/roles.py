"""Decide which processes of a Django project execute runs, if the node is started in `django.setup()`.

Every process of the project runs that code: not only servers, but also `manage.py migrate`, the `runserver`
reloader and activity worker processes. This module never imports Django itself.
"""

from __future__ import annotations

import os
import sys
import threading
from pathlib import Path
from typing import Final, NamedTuple

_HELPER_MODULES: Final = ("raftoral.runtime.execution.worker", "raftoral_repl.serving")
"""The main modules of the processes that a node starts."""


class Startup(NamedTuple):
    """How a node starts in this process."""

    deferred: bool = False
    """Whether the start is deferred until the first call."""
    command: str = ""
    """The management command that this process runs; empty for a server."""
    client: bool = False
    """Whether this process only sends calls to another process's node, and never executes runs."""


def choose_startup() -> Startup:
    """Return how a node without an explicit role should start in this process, at this point."""
    apps = getattr(sys.modules.get("django.apps"), "apps", None)
    if apps is None or apps.ready or not apps.loading:
        return Startup()
    if getattr(getattr(sys.modules["__main__"], "__spec__", None), "name", "") in _HELPER_MODULES:
        return Startup(deferred=True, client=True)
    arguments = _command_line()
    if arguments is None:
        return Startup()
    command = arguments[0] if arguments else "help"
    if command.startswith("runserver"):
        return (
            Startup() if _is_serving_process(arguments) else Startup(deferred=True, command=command)
        )
    # A custom command may be a worker that never calls its node, so only Django's own commands defer the start.
    return Startup(deferred=_is_builtin_command(command), command=command)


def _command_line() -> list[str] | None:
    """Return the arguments of `manage.py` or `django-admin`; None in any other program."""
    management = sys.modules.get("django.core.management")
    if management is None:
        return None
    frame = sys._current_frames().get(threading.main_thread().ident or 0)  # noqa: SLF001 - documented
    while frame is not None:
        if frame.f_code is management.ManagementUtility.execute.__code__:
            return list(frame.f_locals["self"].argv[1:])
        frame = frame.f_back
    return None


def _is_serving_process(arguments: list[str]) -> bool:
    """Return whether this process of `runserver` serves requests, rather than watching files."""
    child = "true" in (os.environ.get("RUN_MAIN"), os.environ.get("WERKZEUG_RUN_MAIN"))
    return (child or "--noreload" in arguments) and not {"-h", "--help"} & {*arguments}


def _is_builtin_command(command: str) -> bool:
    if command in ("help", "version") or command.startswith("-"):
        return True
    package = Path(sys.modules["django"].__path__[0])
    apps = (package / "core", *(package / "contrib").iterdir())
    return any((app / "management" / "commands" / f"{command}.py").is_file() for app in apps)
