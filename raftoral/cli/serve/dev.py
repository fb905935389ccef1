"""The `dev` command: run a single development node that reloads workflows when their files change."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from raftoral.cli.shared.options import parse_host_port, refuse


def dev(
    files: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[FILE]...",
            help="A Python application (app.py, app.py:NAME or MODULE:NAME), and `.rwf` files or folders. "
            "Default: what pyproject.toml names.",
        ),
    ] = None,
    data: Annotated[Path, typer.Option("--data", help="The node's data folder.")] = Path(
        ".raftoral"
    ),
    http: Annotated[
        str, typer.Option("--http", metavar="HOST:PORT", help="Where the HTTP API listens.")
    ] = "127.0.0.1:7480",
) -> None:
    """Start one node for development.

    When you save a file, its workflows are reloaded immediately, under the same version. Live runs continue on
    the new code if their histories replay on it. The other runs are listed, and wait for compatible code.
    """
    from raftoral.cli.shared.sources import expand_folders
    from raftoral.registry.pyproject import find_application
    from raftoral.registry.targets import is_python, split_target

    # Only to check the option.
    parse_host_port(http, "--http")
    if not files and (application := find_application()):
        # The code that `[tool.raftoral]` of pyproject.toml names.
        files = application.targets
    rwf_paths = [file for file in files or () if not is_python(file)]
    apps = [file for file in files or () if is_python(file)]
    if len(apps) > 1:
        refuse(f"give only one Python application, not {' and '.join(apps)}")
    # The application's file, unless it is given as MODULE:NAME.
    scripts = [file for file, _ in map(split_target, apps) if file.endswith(".py")]
    for path in (*expand_folders(rwf_paths), *scripts):
        if not Path(path).is_file():
            refuse(f"file {path} not found")
    import asyncio

    from raftoral.cli.serve.process import until_signal
    from raftoral.cli.serve.reloading import STOP_GRACE_S, develop
    from raftoral.cli.shared import logs
    from raftoral.errors import UsageError
    from raftoral.system.platforms import require_unix

    logs.set_up_for_development()
    try:
        require_unix()
        # `develop` runs the node and reloads the files. `until_signal` runs that until the process is told to stop.
        work = develop(apps[0] if apps else "", [*map(Path, rwf_paths)], data, http)
        asyncio.run(until_signal(work, STOP_GRACE_S))
    except UsageError as error:
        refuse(str(error))
