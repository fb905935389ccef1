"""`keys`: the file of keys that values are encrypted with."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from raftoral.cli.options import refuse
from raftoral.errors import UsageError
from raftoral.security.keys import create_ring, rotate_ring

app = typer.Typer(no_args_is_help=True, help="Make the keys for `raftoral start --encryption`.")

File = Annotated[Path, typer.Argument(metavar="FILE", help="The key file.")]


@app.command()
def create(file: File) -> None:
    """Create the key file of a cluster. Without it nobody can read the values, so keep a copy."""
    try:
        create_ring(file)
    except UsageError as error:
        refuse(str(error))
    print(f"created {file}; keep a copy, apart from data folders and backups")
    print(f"next, on each node: raftoral start --encryption {file}")


@app.command()
def rotate(file: File) -> None:
    """Add a key for new values. The old keys stay, for the values that are stored."""
    try:
        name = rotate_ring(file)
    except UsageError as error:
        refuse(str(error))
    print(f"key {name} encrypts from now on; copy {file} to each node, which needs no restart")
