"""Terminal output: tables, fields and progress bars, using rich. In a pipe, the output is plain text."""

from __future__ import annotations

import sys
import time
from collections import Counter
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final, TypeVar

from raftoral.replay.display.text import visible

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence
    from types import TracebackType
    from typing import TextIO

    from rich.console import RenderableType
    from rich.live import Live
    from rich.progress import Progress

    from raftoral.cli.demo.cluster import NodeProcess
    from raftoral.interface.views import RunView

T = TypeVar("T")

PROGRESS_DELAY_SECONDS: Final = 0.5
"""How long an operation runs before a progress bar appears."""


def json(value: object) -> None:
    """Print a value as indented JSON."""
    print(json_text(value))


def json_text(value: object) -> str:
    """Return a value as indented JSON."""
    from raftoral.convert import to_json

    return to_json(value, indent=2).decode()


def line(text: str, file: TextIO | None = None) -> None:
    """Print a line, to stdout by default, escaping control characters that untrusted text may contain."""
    print(visible(text) + "\n", end="", file=file)  # One write, since threads print too.


def timestamp(millis: int) -> str:
    """Format a timestamp (milliseconds since 1970) in ISO 8601, in UTC and to the second."""
    return datetime.fromtimestamp(millis // 1000, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def table(columns: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    """Print a table, omitting columns that are empty in every row."""
    shown = [n for n in range(len(columns)) if not rows or any(row[n] for row in rows)]
    names = [columns[n] for n in shown]
    cells = [[visible(row[n]) for n in shown] for row in rows]
    if sys.stdout.isatty():
        _print_rich_table(names, cells)
    else:
        _print_plain_table(names, cells)


def _print_rich_table(columns: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    from rich.box import SIMPLE_HEAD
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    output = Table(box=SIMPLE_HEAD, pad_edge=False)
    for name in columns:
        output.add_column(name, overflow="fold")
    for row in rows:
        output.add_row(*(Text(cell) for cell in row))
    Console().print(output)


def _print_plain_table(columns: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    widths = [max(len(row[n]) for row in (columns, *rows)) for n in range(len(columns))]
    for row in (columns, *rows):
        line = "  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True))
        print(line.rstrip())


def diagnostics(text: str) -> None:
    """Print compiler diagnostics, in colour on a terminal."""
    if not text:
        return
    if not sys.stdout.isatty():
        print(text, end="")
        return
    from rich.console import Console
    from rich.text import Text

    styled = Text(text)
    # In order: the two severities, the message, the gutter, the two kinds of underline, and the label of the help.
    styled.highlight_regex(r"(?m)^error\[\w+\]", "bold red")
    styled.highlight_regex(r"(?m)^warning\[\w+\]", "bold yellow")
    styled.highlight_regex(r"(?m)(?<=\]): .*$", "bold")
    styled.highlight_regex(r"(?m)^ *(-->|\||=|\d+ \|)", "blue")
    styled.highlight_regex(r"(?m)(?<=\| )[ \t]*\^+.*$", "red")
    styled.highlight_regex(r"(?m)(?<=\| )[ \t]*-+(?= |$).*$", "cyan")
    styled.highlight_regex(r"(?m)(?<== )help:", "green")
    Console(soft_wrap=True, highlight=False).print(styled, end="")


def markdown(text: str) -> None:
    """Print Markdown with syntax highlighting. Use only on a terminal."""
    from rich.console import Console
    from rich.markdown import Markdown

    Console(width=min(Console().width, 100)).print(Markdown(text, code_theme="ansi_dark"))


def with_progress(items: Iterable[T], title: str, total: int | None) -> Iterator[T]:
    """Yield ``items``. If that is slow and stderr is a terminal, show a progress bar."""
    started, bar = time.monotonic(), None
    try:
        for count, item in enumerate(items, 1):
            is_slow = time.monotonic() - started >= PROGRESS_DELAY_SECONDS
            if bar is None and is_slow and sys.stderr.isatty():
                bar = _progress_bar(title, total)
                bar.start()
            if bar is not None:
                bar.update(bar.task_ids[0], completed=count)
            yield item
    finally:
        if bar is not None:
            bar.stop()


def _progress_bar(title: str, total: int | None) -> Progress:
    from rich.console import Console
    from rich.markup import escape
    from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn

    columns = (TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn())
    # Do not redirect stdout while the bar is shown: stdout may be a file.
    bar = Progress(*columns, console=Console(stderr=True), transient=True, redirect_stdout=False)
    bar.add_task(escape(title), total=total)
    return bar


def fields(lines: Sequence[tuple[str, str]]) -> None:
    """Print aligned (name, value) pairs, one per line. Multi-line values are indented."""
    width = max(len(name) for name, _ in lines)
    for name, value in lines:
        text = visible(value, keep="\n").replace("\n", "\n" + " " * (width + 2))
        print(f"{name.ljust(width)}  {text}")


def watch(screens: Iterable[Sequence[tuple[str, Sequence[str], Sequence[Sequence[str]]]]]) -> None:
    """Display each screen in place of the previous one. In a pipe, print only the first.

    A screen is a list of tables, each ``(title, column names, rows)``.
    """
    if not sys.stdout.isatty():
        for title, columns, rows in next(iter(screens)):
            line(title)
            if rows:
                table(columns, rows)
        return
    from rich.console import Group
    from rich.live import Live
    from rich.table import Column, Table
    from rich.text import Text

    with Live(screen=True, auto_refresh=False) as live:
        for screen in screens:
            parts: list[RenderableType] = []
            for title, columns, rows in screen:
                # The last column takes the remaining width.
                headers = [Column(name, no_wrap=True, max_width=24) for name in columns[:-1]]
                headers += [Column(name, no_wrap=True, ratio=1) for name in columns[-1:]]
                grid = Table(*headers, box=None, expand=True, header_style="dim")
                for row in rows:
                    grid.add_row(*(Text(visible(cell)) for cell in row))
                parts += [Text(visible(title), "bold"), *([grid] if rows else []), ""]
            live.update(Group(*parts), refresh=True)


# ------------------------------------------------------------------ the demo
class DemoScreen:
    """The demo's progress display: live on a terminal, otherwise one line per second.

    ``runs`` is the total number of runs that the demo starts.
    """

    def __init__(self, runs: int) -> None:
        self._runs = runs
        self._live: Live | None = None
        self._last = time.monotonic()

    def __enter__(self) -> DemoScreen:
        """Start the live display."""
        if sys.stdout.isatty():
            from rich.live import Live

            self._live = Live(refresh_per_second=10, transient=True)
            self._live.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """Stop the live display and restore the terminal."""
        self._close()

    def _close(self) -> None:
        if self._live is not None:
            self._live.stop()
            self._live = None

    def log(self, line: str) -> None:
        """Print a permanent line above the live display."""
        if self._live is not None:
            self._live.console.print(f"demo: {line}", markup=False, highlight=False)
        else:
            print(f"demo: {line}", flush=True)

    def show(self, nodes: Sequence[NodeProcess], runs: Sequence[RunView]) -> None:
        """Display the progress of the runs."""
        if self._live is not None:
            self._live.update(_demo_display(nodes, runs, self._runs))
        elif time.monotonic() - self._last >= 1:
            self._last = time.monotonic()
            ended = sum(run.ended for run in runs)
            events = sum(run.events for run in runs)
            self.log(f"{len(runs)} runs, {ended} finished, {events} events settled")

    def summary(self, lines: Sequence[tuple[str, str]]) -> None:
        """Stop the live display and print the results."""
        self._close()
        table(("demo", "result"), lines)


def _demo_display(
    nodes: Sequence[NodeProcess], runs: Sequence[RunView], count: int
) -> RenderableType:
    """Build a table of the runs that each node owns, above a progress bar for all ``count`` runs."""
    from rich.box import SIMPLE_HEAD
    from rich.console import Group
    from rich.progress_bar import ProgressBar
    from rich.table import Table
    from rich.text import Text

    # A run's `owner` is the id (`number`) of the node that executes it. `events` is the length of its history.
    live = Counter(run.owner for run in runs if not run.ended)
    ended = Counter(run.owner for run in runs if run.ended)
    grid = Table(box=SIMPLE_HEAD, pad_edge=False)
    for name in ("node", "process", "state", "owns", "finished", ""):
        grid.add_column(name, justify="right" if name in ("owns", "finished") else "left")
    for node in nodes:
        state = Text("killed", "bold red") if node.killed else Text("up", "green")
        owned = live[node.number]
        grid.add_row(
            node.name,
            str(node.pid),
            state,
            str(owned),
            str(ended[node.number]),
            ProgressBar(total=max(1, sum(live.values())), completed=owned, width=24),
        )
    done = sum(ended.values())
    events = sum(run.events for run in runs)
    line = Text(f"{done} of {count} runs finished, {len(runs)} started, {events} events settled")
    bar = Table.grid()
    bar.add_row(ProgressBar(total=count, completed=done, width=60))
    return Group(grid, bar, line)
