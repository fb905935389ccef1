"""`versions`: which versions of workflows there are, their source, and which of them new runs take."""

from __future__ import annotations

import os
from pathlib import Path  # noqa: TC003 - typer reads the annotations
from typing import Annotated

import typer

from raftoral.cli.options import (
    DEFAULT_URL,
    AsJson,
    OtherUndo,
    Sign,
    Url,
    Where,
    client,
    leaves_to_subcommand,
    refuse,
    signature_of,
)

app = typer.Typer(help="List the versions of workflows, or go back to one.")

Version = Annotated[
    str, typer.Argument(metavar="NAME@VERSION", help="For example order@2.", show_default=False)
]
Note = Annotated[str, typer.Option("--note", help="Why; `raftoral versions` shows it.")]


@app.callback(invoke_without_command=True)
def versions(
    context: typer.Context,
    name: Annotated[
        str | None, typer.Option("--name", metavar="NAME", help="Only those of one workflow.")
    ] = None,
    node: Url = DEFAULT_URL,
    as_json: AsJson = False,
) -> None:
    """List the versions of all workflows, and which of them new runs take."""
    if leaves_to_subcommand(context):
        return
    with client(node) as http:
        views = [each for each in http.definitions() if name in (None, each.name)]
    from raftoral.cli import render

    if as_json:
        render.json(views)
        return
    taken = {view.name: view.version for view in views if view.state == "active"}  # the newest last
    columns = ("workflow", "version", "kind", "state", "new runs", "since", "by", "note", "code")
    render.table(
        columns,
        [
            (
                view.name,
                str(view.version),
                view.kind,
                view.state,
                f"{view.percent} %" if taken.get(view.name) == view.version else "",
                render.moment(view.at) if view.at else "",
                view.by,
                view.note,
                view.meaning_hash[:12],
            )
            for view in views
        ],
    )


@app.command()
def show(version: Version, node: Url = DEFAULT_URL, as_json: AsJson = False) -> None:
    """Print the source of a version.

    With --json also its errors, schemas and picture.
    """
    from raftoral.cli import render

    with client(node) as http:
        if as_json:
            render.json(http.describe(*_parsed(version)))
            return
        print(http.definition(*_parsed(version)).source.rstrip())


@app.command()
def export(
    versions: Annotated[
        list[str], typer.Argument(metavar="NAME@VERSION...", help="For example order@2.")
    ],
    file: Annotated[Path, typer.Option("--to", metavar="FILE.bundle", help="Where to write it.")],
    sign: Sign = None,
    node: Url = DEFAULT_URL,
) -> None:
    """Write versions to a file.

    `raftoral deploy FILE.bundle` brings them to another cluster.
    """
    from raftoral.registry.bundles import SUFFIX, Bundle

    if file.suffix != SUFFIX:
        refuse(f"the name of a bundle ends with {SUFFIX}, unlike {file}")
    with client(node) as http:
        found = [http.definition(*_parsed(each)) for each in versions]
    try:
        file.write_bytes(Bundle(found, signature_of(sign, found)).encode())
    except OSError as error:
        refuse(f"cannot write {file}: {error.strerror}")
    print(f"{', '.join(map(str, found))} written to {file}{', signed' * (sign is not None)}")


@app.command()
def diff(
    name: Annotated[str, typer.Argument(metavar="NAME", help="The workflow.")],
    old: Annotated[int, typer.Argument(metavar="OLD", min=1)],
    new: Annotated[int, typer.Argument(metavar="NEW", min=1)],
    node: Url = DEFAULT_URL,
) -> None:
    """Show how the sources of two versions differ, as a unified diff."""
    from difflib import unified_diff

    with client(node) as http:
        before, after = (http.definition(name, each).source.splitlines() for each in (old, new))
    from raftoral.cli import render

    for line in unified_diff(before, after, f"{name}@{old}", f"{name}@{new}", lineterm=""):
        render.line(line)


@app.command()
def activate(
    version: Version,
    percent: Annotated[
        int,
        typer.Option(
            "--percent",
            min=1,
            max=100,
            help="The share of the new runs; the others take the active version before it.",
        ),
    ] = 100,
    note: Note = "",
    node: Url = DEFAULT_URL,
) -> None:
    """Let new runs take a version. To go back, activate the older one: newer ones retire then.

    Runs go on with the version that they began with.
    """
    _set(node, version, "active", note, percent)
    share = "new runs take it" if percent == 100 else f"{percent} % of the new runs take it"
    print(f"{version} is active; {share}")


@app.command()
def retire(version: Version, note: Note = "", node: Url = DEFAULT_URL) -> None:
    """Let no new run take a version; its runs go on."""
    _set(node, version, "retiring", note)
    print(f"{version} takes no new runs")


@app.command()
def remove(version: Version, note: Note = "", node: Url = DEFAULT_URL) -> None:
    """Remove a retired version that no run needs.

    A run needs it as long as its history is kept.
    """
    _set(node, version, "removed", note)
    print(f"{version} is removed; no other code can get its number")


def migrate(
    name: Annotated[str, typer.Argument(metavar="NAME", help="The workflow.")],
    old: Annotated[int, typer.Option("--from", min=1, metavar="VERSION")],
    new: Annotated[int, typer.Option("--to", min=1, metavar="VERSION")],
    run: Annotated[
        list[str] | None, typer.Option("--run", metavar="ID", help="Only this run; repeatable.")
    ] = None,
    where: Where = "",
    other_undo: OtherUndo = False,
    node: Url = DEFAULT_URL,
) -> None:
    """Move live runs to another version that fits.

    That is one which repeats their histories. They keep their ids, cells, timers and mail. Those that do not fit stay, and are listed. You can go back
    in the same way, as long as the older version still fits. Exit code 1: at least one run stayed.
    """
    from raftoral.cli import render
    from raftoral.cli.fitting import LIVE, all_runs
    from raftoral.errors import RunConflict, RunEnded, Unavailable

    moved, stayed = 0, 0
    with client(node) as http:
        ids = run or [each.id for each in all_runs(http, LIVE, name=name, version=old, where=where)]
        for each in render.followed(ids, f"moving the runs of {name}", len(ids)):
            try:
                http.migrate(each, new, other_undo=other_undo)
                moved += 1
            except RunEnded:
                continue
            except (RunConflict, Unavailable) as error:
                stayed += 1
                render.line(str(error).splitlines()[0])
    print(f"{moved} runs go on with {name}@{new}, {stayed} stay on version {old}")
    if stayed:
        raise typer.Exit(1)


def _set(node: str, version: str, state: str, note: str, percent: int = 100) -> None:
    name, number = _parsed(version)
    by = os.environ.get("USER", "")
    with client(node) as http:
        http.set_version(name, number, state, percent=percent, by=by, note=note)


def _parsed(text: str) -> tuple[str, int]:
    name, _, number = text.rpartition("@")
    if not name or not (number.isascii() and number.isdecimal() and len(number) < 10):
        refuse(f"a version is written as NAME@VERSION, such as order@2, not {text!r}")
    return name, int(number)
