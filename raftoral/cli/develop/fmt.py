"""The `fmt` command: format `.rwf` files, the sources of our workflow language."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from raftoral.cli.shared.sources import STDIN, Paths, read_sources, rewrite_file

if TYPE_CHECKING:
    from raftoral.lang.source import Source


def fmt(
    paths: Paths,
    check: Annotated[
        bool, typer.Option("--check", help="Write nothing; exit with 1 if anything would change.")
    ] = False,
    diff: Annotated[
        bool, typer.Option("--diff", help="Write nothing; print what would change.")
    ] = False,
) -> None:
    """Format `.rwf` files.

    There are no style options. Files are rewritten in place; standard input is formatted to standard output.
    Exit code 0: success; 1: a file has a syntax error (it is left unchanged), or --check found a file that would
    change.
    """
    from raftoral.lang.diagnostics import Diagnostics
    from raftoral.lang.format import format_source
    from raftoral.lang.parse import diagnose_syntax
    from raftoral.lang.render import render_all

    error_count = 0
    changed: list[str] = []
    files = read_sources(paths)
    for source in files:
        diagnostics = Diagnostics()
        # The text as the parser needs it: LF line endings, no trailing spaces, and one final newline.
        clean = source.clean()
        text = format_source(clean, diagnostics)
        # `text` is None if the file does not parse. An incomplete line may parse together with the next line, and
        # formatting would join them and hide the error. So a file that would change gets a stricter check first.
        reports = (
            diagnostics.all() if text in (None, source.text) else diagnose_syntax(clean).reports
        )
        if text is None or reports:
            print(render_all(reports, clean), file=sys.stderr, end="")
            error_count += 1
            continue
        if text != source.text:
            changed.append(source.path)
        if diff:
            _print_diff(source, text)
        elif source.path == "<stdin>":
            if not check:
                print(text, end="")
        elif text != source.text:
            if check:
                print(f"would change {source.path}")
            else:
                rewrite_file(Path(source.path), text)
                print(f"formatted {source.path}")
    if paths != [STDIN]:
        print(
            _format_summary(len(files), len(changed), error_count, dry=check or diff),
            file=sys.stderr,
        )
    if error_count or (check and changed):
        raise typer.Exit(1)


def _format_summary(count: int, changed: int, error_count: int, *, dry: bool) -> str:
    """Return a line such as ``3 files: 1 changed, 2 unchanged``.

    ``count`` is the total number of files. ``dry`` means that nothing was written.
    """
    verb = "would be changed" if dry else "changed"
    words = [f"{changed} {verb}", f"{count - changed - error_count} unchanged"]
    if error_count:
        words.append(f"{error_count} with errors")
    return f"{count} file{'s' if count != 1 else ''}: {', '.join(words)}"


def _print_diff(source: Source, text: str) -> None:
    import difflib

    lines = difflib.unified_diff(
        source.text.splitlines(keepends=True),
        text.splitlines(keepends=True),
        source.path,
        f"{source.path} (formatted)",
    )
    for line in lines:
        print(line if line.endswith("\n") else f"{line}\n\\ no newline at the end\n", end="")
