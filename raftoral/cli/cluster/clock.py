"""The `advance-clock` command: skip waits on a development node."""

from __future__ import annotations

from typing import Annotated

import typer

from raftoral.cli.shared.options import DEFAULT_URL, AsJson, Url, client, refuse


def advance_clock(
    by: Annotated[
        str | None, typer.Argument(metavar="[DURATION]", help="How far, such as 30d or 2h.")
    ] = None,
    to: Annotated[
        str | None,
        typer.Option(
            "--to", metavar="RUN", help="Advance to the next timer of this run or its children."
        ),
    ] = None,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Only list what would become due.")
    ] = False,
    node: Url = DEFAULT_URL,
    as_json: AsJson = False,
) -> None:
    """Advance the clock of a development node, to skip a wait.

    All runs and schedules share the clock, so this lists everything that becomes due. It cannot be undone, and the
    data folder then opens only in development mode.
    """
    if (by is None) == (to is None):
        refuse("give either a duration, such as 30d, or --to RUN")
    with client(node) as http:
        view = http.advance_clock(by, to=to, dry_run=dry_run)
    from raftoral.cli.shared import render
    from raftoral.interface.explanations import duration_text

    if as_json:
        render.json(view)
        return
    # After a dry run the node's clock has not moved, so add the advance to what it reports.
    unapplied_ms = view.by_ms if dry_run else 0
    print(
        f"the clock {'would advance' if dry_run else 'advanced'} by {duration_text(view.by_ms)} to "
        f"{render.timestamp(view.clock.now + unapplied_ms)}, "
        f"{duration_text(view.clock.offset_ms + unapplied_ms)} ahead of the real time"
    )
    # `due` lists timers and schedules that become due. It may be cut short; `due_count` is their full number.
    if view.due:
        rows = [(render.timestamp(each.at), each.kind, each.id, each.step) for each in view.due]
        render.table(("due", "kind", "id", "step"), rows)
    else:
        print("no timer or schedule is due by then")
    if omitted := view.due_count - len(view.due):
        print(f"and {omitted:,} more")
