"""The `attention` and `top` commands: the console's overview page, in a terminal.

A *cause* is a reason that many runs share, such as one error at one step. `attention` prints the causes once, and `top`
keeps refreshing them, together with the cluster's warnings and the newest runs.
"""

from __future__ import annotations

import shlex
import time
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Annotated, TypeAlias

import typer

from raftoral.cli.shared import render
from raftoral.cli.shared.options import (
    DEFAULT_URL,
    AsJson,
    Url,
    Where,
    client,
    notations_for,
    now_of,
    parse_seconds,
)
from raftoral.errors import Unavailable
from raftoral.interface.canary_views import rollback_line
from raftoral.interface.explanations import (
    cause_line,
    duration_text,
    headline,
    loss_line,
    waiting_line,
    why,
)

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftoral.client.clients import Client
    from raftoral.interface.views import AttentionView

# (title, column names, rows)
Table: TypeAlias = tuple[str, tuple[str, ...], list[tuple[str, ...]]]


def attention(node: Url = DEFAULT_URL, as_json: AsJson = False) -> None:
    """List runs that need attention, grouped by cause.

    Runs that wait for a signal are listed apart, unless their workflow declares the signal as unattended.
    So are the runs whose commits a database has lost.
    With --json each cause has a filter (`where`) for `raftoral list` and `raftoral bulk`.
    """
    with client(node) as http:
        report, now = http.attention(), now_of(http)
    if as_json:
        render.json(report)
        return
    for title, columns, rows in _cause_tables(report, len(report.causes), now):
        print(title)
        if rows:
            render.table(columns, rows)
    # A *damaged* run is one whose committed writes an application's database has lost.
    if report.damaged:
        rows = [(each.id, loss_line(each)) for each in report.damaged]
        render.table(("damaged run", "loss"), rows)
    # The new versions that the cluster has rolled back, because their runs exceeded the limit on failures.
    for view in report.rollbacks:
        print(f"{rollback_line(view)}. See `raftoral versions compare {shlex.quote(view.name)}`")
    for warning in report.warnings:
        render.line(f"{warning.text}. {warning.hint}")


def top(
    where: Where = "",
    every: Annotated[
        float,
        typer.Option(
            "--every",
            parser=partial(parse_seconds, least=0.2),
            metavar="SECONDS",
            help="The refresh interval.",
        ),
    ] = 2.0,
    node: Url = DEFAULT_URL,
) -> None:
    """Watch the cluster, its problems and the newest runs.

    Press Ctrl-C to quit. In a pipe, it prints once and exits.
    """
    with client(node) as http, suppress(KeyboardInterrupt):
        render.watch(_poll_screens(http, where, every))


def _poll_screens(http: Client, where: str, every: float) -> Iterator[list[Table]]:
    """Yield a screen every ``every`` seconds. While the node is unavailable, mark the last one as stale."""
    yield (last := _build_screen(http, where))
    while True:
        time.sleep(every)
        try:
            yield (last := _build_screen(http, where))
        except Unavailable as error:
            yield [(f"This data is stale: {error}", (), []), *last]


def _build_screen(http: Client, where: str) -> list[Table]:
    """Fetch the tables of one screen: cluster warnings, causes of problems, and runs that match ``where``."""
    cluster, runs = http.status(), http.list(limit=50, where=where)
    # A notation formats values in the language of a run's workflow.
    notations, now = notations_for(http, runs), now_of(http)
    # In the last table, `owner` is the node that executes a run, and `why` says in a line what the run waits for.
    totals = ", ".join(f"{each.runs:,} {each.status}" for each in http.count("status"))
    return [
        (
            f"{sum(each.alive for each in cluster.nodes)} of {len(cluster.nodes)} nodes are up (Ctrl-C to quit)",
            ("severity", "message"),
            [(each.severity, each.text) for each in cluster.warnings[:3]],
        ),
        *_cause_tables(http.attention(), limit=8, now=now),
        (
            f"Runs: {totals or 'none'}",
            ("id", "workflow", "node", "pending step"),
            [
                (
                    r.id,
                    f"{r.name} v{r.version}",
                    str(r.owner),
                    why(r, now, notations[r.name, r.version]).line,
                )
                for r in runs
            ],
        ),
    ]


def _cause_tables(report: AttentionView, limit: int, now: int) -> Iterator[Table]:
    """Yield a table of problems, and one of the runs that wait for a signal, with ``limit`` causes in all."""
    problems: list[tuple[str, ...]] = []
    waits: list[tuple[str, ...]] = []
    for c in report.causes[:limit]:
        # A cause has its number of `runs`, and the ids of a few of them in `examples`.
        age = duration_text(now - c.since)
        row = (
            f"{c.runs:,}",
            f"{c.workflow} v{c.version}" if c.version else c.workflow,
            c.examples[0],
            age,
            cause_line(c),
        )
        (waits if c.kind == "waits" else problems).append(row)
    columns = "runs", "workflow", "first", "since", "cause"
    yield headline(report), columns, problems
    if title := waiting_line(report):
        yield title, columns, waits
