"""`raftoral start-many`: starts a run for each line of a JSON Lines file."""

from __future__ import annotations

import io
import sys
from contextlib import contextmanager
from dataclasses import dataclass, fields
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final, TextIO

import typer

from raftoral.cli.shared import render
from raftoral.cli.shared.options import DEFAULT_URL, Url, client, print_error, refuse
from raftoral.convert import from_json, to_json
from raftoral.errors import InvalidInput, RaftoralError
from raftoral.interface.many_starts import NewRun
from raftoral.interface.operations.start_batches import NO_ID
from raftoral.system.textfiles import BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

# `NewRun` describes one start. A line may give any of its fields but the workflow.
_KEYS: Final = [each.name for each in fields(NewRun) if each.name != "workflow"]
_EXAMPLE: Final = '{"id": "order-1", "input": {"item": "lamp"}}'
_REPEAT: Final = "some runs may have started; repeat the command, which starts none of them twice"


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class _Line(NewRun):
    """A start, with the ``number`` of the line that it comes from."""

    number: int


def start_many(
    name: Annotated[str, typer.Argument(metavar="NAME", help="The name of the workflow or task.")],
    file: Annotated[
        str, typer.Argument(metavar="FILE", help="A JSON Lines file, or - for standard input.")
    ],
    node: Url = DEFAULT_URL,
    as_json: Annotated[
        bool, typer.Option("--json", help="Print each refusal and the counts as JSON Lines.")
    ] = False,
) -> None:
    """Start a run for each line of a JSON Lines file.

    A line is an object such as {"id": "order-1", "input": {"item": "lamp"}}. It needs an id, so that repeating the
    command starts nothing twice. It may also have version, policy, request, queue, key, priority, labels, delay,
    start_at and cancel_after, as in `run`.

    A refused line does not stop the others. Each is printed with its number, and the command then exits with 1.
    """
    refused = 0

    def report(number: int, run_id: object, error: Exception) -> None:
        nonlocal refused
        refused += 1
        if as_json:
            problem = {"code": getattr(error, "code", "error"), "message": str(error)}
            print(to_json({"line": number, "id": run_id, "error": problem}).decode())
        else:
            print_error(f"line {number}: {error}")

    def report_run(run: Any, error: Exception) -> None:
        report(run.number, run.id, error)

    with _opened(file) as stream, client(node) as http:
        total = _count_lines(stream)
        lines = render.with_progress(_lines(stream), f"starting {name}", total)
        try:
            accepted = http.start_many(_starts(name, lines, report), on_refusal=report_run)
        except KeyboardInterrupt, RaftoralError:
            print_error(_REPEAT)
            raise
    if as_json:
        print(to_json({"accepted": accepted, "refused": refused}).decode())
    else:
        print(f"started or joined: {accepted:,}; refused: {refused:,}")
    if refused:
        raise typer.Exit(1)


@contextmanager
def _opened(file: str) -> Iterator[TextIO]:
    """Open a file or standard input. Bytes that are not UTF-8 become surrogates, which refuse only their line."""
    if file == "-":
        if isinstance(sys.stdin, io.TextIOWrapper):
            sys.stdin.reconfigure(encoding="utf-8-sig", errors="surrogateescape", newline=None)
        yield sys.stdin
        return
    try:
        stream = Path(file).open(encoding="utf-8-sig", errors="surrogateescape")  # noqa: SIM115
    except OSError as error:
        refuse(f"cannot read {file}: {error.strerror}")
    with stream:
        yield stream


def _lines(stream: TextIO) -> Iterator[tuple[int, str]]:
    """Yield the lines that are not blank, with their numbers."""
    # Read at most one character too many, so that a file without line breaks does not fill the memory.
    for number, line in enumerate(iter(partial(stream.readline, BYTES_MAX + 1), ""), 1):
        if len(line) > BYTES_MAX:
            refuse(
                f"line {number} is longer than {BYTES_MAX // 2**20} MiB; write one start in each line"
            )
        if line.strip():
            yield number, line


def _count_lines(stream: TextIO) -> int | None:
    """Return the total for a progress bar, if one may be shown and the input can be read twice."""
    if stream is sys.stdin or not (sys.stderr.isatty() and stream.seekable()):
        return None
    total = sum(1 for _ in _lines(stream))
    stream.seek(0)
    return total


def _starts(
    name: str, lines: Iterable[tuple[int, str]], report: Callable[[int, object, Exception], None]
) -> Iterator[NewRun]:
    """Yield the start of each line, and ``report`` the lines that have none."""
    for position, (number, line) in enumerate(lines):
        try:
            options = _parse(line)
        except InvalidInput as error:
            # If the very first line is invalid, the file probably has another format, and all would be reported.
            if position == 0:
                refuse(
                    f"line {number}: {error}. Nothing was started; "
                    f"write one object in each line, such as {_EXAMPLE}"
                )
            report(number, None, error)
        else:
            yield _Line(name, **options, number=number)


def _parse(line: str) -> dict[str, Any]:
    """Return the options of the start in one line. Raises `InvalidInput`."""
    try:
        options = from_json(line.rstrip("\n"), unique_keys=True)
    except InvalidInput as error:  # The parser counts this line as the first.
        raise InvalidInput(str(error).replace(": line 1 column", ": column")) from None
    if not isinstance(options, dict):
        raise InvalidInput("not a JSON object")
    if unknown := [key for key in options if key not in _KEYS]:
        raise InvalidInput(
            f"unknown key {unknown[0]!r:.60}; the workflow's parameters belong under `input`, and the keys are "
            f"{', '.join(_KEYS)}"
        )
    if options.get("id") is None:
        raise InvalidInput(NO_ID)
    if not isinstance(options.get("input", {}), dict | list):
        raise InvalidInput(
            "`input` must be an object of the workflow's parameters, or a list in their order"
        )
    return options
