"""The command `raftoral list`, which prints one page of the runs that match some filters.

``raftoral list --status failed`` may match thousands of runs, and shows the newest 100. A cursor alone would not give
the next page, since that needs the same filters. So a full page ends with the whole command for the next one.
"""

from __future__ import annotations

import shlex
import sys
from typing import TYPE_CHECKING, Annotated, Any

import typer

from raftoral.cli.shared.options import (
    DEFAULT_URL,
    AsJson,
    Attributes,
    Url,
    Where,
    client,
    notations_for,
    parse_attributes,
    parse_optional_time,
    refuse,
    split_commas,
)
from raftoral.replay.display.rewording import reword

if TYPE_CHECKING:
    from collections.abc import Iterator


STATUSES = ("running", "paused", "parked", "completed", "failed", "cancelled", "terminated")


def list_(
    context: typer.Context,
    status: Annotated[
        list[str] | None,
        typer.Option(
            "--status", help=f"Any of {', '.join(STATUSES)} (repeatable).", metavar="STATUS"
        ),
    ] = None,
    name: Annotated[str | None, typer.Option("--name", help="Only runs of this workflow.")] = None,
    version: Annotated[
        int | None, typer.Option("--version", min=1, help="Only runs of this version.")
    ] = None,
    since: Annotated[
        str | None,
        typer.Option(
            "--since",
            metavar="TIME|DURATION",
            help="Only runs started at or after this time. 2h means 2 hours ago.",
        ),
    ] = None,
    until: Annotated[
        str | None,
        typer.Option(
            "--until", metavar="TIME|DURATION", help="Only runs started before this time."
        ),
    ] = None,
    attribute: Attributes = None,
    where: Where = "",
    limit: Annotated[
        int, typer.Option("--limit", min=1, max=1000, help="The maximum number of runs to list.")
    ] = 100,
    after: Annotated[
        str | None,
        typer.Option("--after", help="The cursor that the last page printed, or the id of a run."),
    ] = None,
    node: Url = DEFAULT_URL,
    as_json: AsJson = False,
) -> None:
    """List runs, newest first."""
    statuses = sorted(set(split_commas(status or ())))
    if unknown := [each for each in statuses if each not in STATUSES]:
        refuse(f"--status must be one of {', '.join(STATUSES)}, not {unknown[0]!r:.60}")
    # The API takes one status. Several become part of the filter.
    chosen: Any = statuses[0] if len(statuses) == 1 else None
    if len(statuses) > 1:
        either = " or ".join(f'status == "{each}"' for each in statuses)
        # The filter may end in a comment, which would swallow the parenthesis.
        where = f"({either}) and ({where}\n)" if where else either
    with client(node) as http:
        views = http.list(
            chosen,
            name,
            limit,
            after,
            version=version,
            started_after=parse_optional_time(since, "--since", http),
            started_before=parse_optional_time(until, "--until", http),
            attributes=parse_attributes(attribute),
            where=where,
        )
        # The column "waits for" shows values in the notation of the workflow's language. Only live runs wait.
        notations = notations_for(http, [] if as_json else [v for v in views if not v.ended])
    from raftoral.cli.shared import render
    from raftoral.interface.explanations import task_of, waits_for

    if as_json:
        render.json(views)
        return
    render.table(
        ("id", "workflow", "status", "owner", "events", "started", "waits for"),
        [
            (
                v.id,
                # A Django task is shown by its own name.
                task_of(v) or f"{v.name} v{v.version}",
                # A run is held while a step waits for an operator's decision.
                f"{v.status} (held)" if v.held else v.status,
                # The node that executes the run.
                str(v.owner or ""),
                str(v.events),
                render.timestamp(v.started_at),
                # Why the run is paused or parked, in the current wording, or else what it waits for.
                reword(v.reason) or ("" if v.ended else waits_for(v, notations[v.name, v.version])),
            )
            for v in views
        ],
    )
    if len(views) == limit:
        words = shlex.join([*_given_options(context), "--after", views.after or ""])
        print(f"more: raftoral list {words}", file=sys.stderr)


def _given_options(context: typer.Context) -> Iterator[str]:
    """Yield the options of a `list` command that its next page needs too."""
    from raftoral.client.wire import without_password

    for param in context.command.params:
        name = param.name or ""
        source, given = context.get_parameter_source(name), context.params[name]
        # Only the options that the user has typed. `list_` adds the new --after.
        if name != "after" and source is not None and source.name == "COMMANDLINE":
            for value in given if param.multiple else [given]:
                yield param.opts[0]
                yield without_password(value) if name == "node" else str(value)
