"""The `keys` commands: manage the key file for encrypting values.

The file holds a *ring*: all keys that the cluster has had, since stored values may need any of them.
"""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import Annotated

import typer

from raftoral.cli.shared.options import keep_out_of_git, refuse
from raftoral.errors import UsageError
from raftoral.security.keys import create_ring, merge_rings, rotate_ring

app = typer.Typer(no_args_is_help=True, help="Create the keys for `raftoral start --encryption`.")

File = Annotated[Path, typer.Argument(metavar="FILE", help="The key file.")]


@app.command()
def create(file: File) -> None:
    """Create the key file for a cluster. Encrypted values cannot be read without it, so keep a copy."""
    try:
        create_ring(file)
    except UsageError as error:
        refuse(str(error))
    keep_out_of_git(file)
    print(f"created {file}; keep a copy, separate from the data folders and backups")
    print(f"next, on each node: raftoral start --encryption {shlex.quote(str(file))}")


@app.command()
def rotate(file: File) -> None:
    """Add a key for encrypting new values. The old keys are kept to decrypt stored values."""
    try:
        name = rotate_ring(file)
    except UsageError as error:
        refuse(str(error))
    print(f"added key {name} to {file}; it will be used once every node has it")
    print(f"next, on each other node, with a copy of {file}: raftoral keys merge ITS_FILE COPY")


@app.command()
def merge(
    file: File,
    other: Annotated[Path, typer.Argument(metavar="OTHER", help="The file to copy keys from.")],
) -> None:
    """Add the keys of OTHER to FILE. No key is removed, and a running node needs no restart."""
    try:
        added = merge_rings(file, other)
    except UsageError as error:
        refuse(str(error))
    print(f"added to {file}: {', '.join(added)}" if added else f"{file} has all keys of {other}")
