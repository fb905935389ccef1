"""The `queues` commands: list the queues and change their cluster-wide limits."""

from __future__ import annotations

from typing import Annotated, Any, Final

import typer

from raftoral.advice.wording import did_you_mean
from raftoral.cli.runs.backlog import note_backlog
from raftoral.cli.shared.options import (
    DEFAULT_URL,
    AsJson,
    Request,
    Url,
    client,
    has_subcommand,
    print_error,
    refuse,
    report_success,
)

NONE: Final = "none"

app = typer.Typer(help="List the queues, or change their limits.")


@app.callback(invoke_without_command=True)
def queues(context: typer.Context, node: Url = DEFAULT_URL, as_json: AsJson = False) -> None:
    """List the queues, or change their limits."""
    if has_subcommand(context):
        return
    with client(node) as http:
        # Say if tasks still wait in the outbox, a table in the application's database. They are in no queue yet.
        note_backlog(http, "they are not counted as waiting")
        views = http.queues()
        # An attempt that has timed out keeps its place in the queue while its code still runs. It counts as running,
        # although no run shows it. The cluster's warning "permit_held" explains that.
        notes = http.status().warnings if any(view.running for view in views) else ()
    from raftoral.cli.shared import render
    from raftoral.replay.display.text import visible

    for note in notes:
        if note.code == "permit_held":
            typer.echo(visible(f"note: {note.text}. {note.hint}"), err=True)
    if as_json:
        render.json(views)
        return
    render.table(
        # A call may have a *key*, such as a customer, with limits of its own. In a *fair* queue the keys take turns.
        ("queue", "running", "waiting", "concurrency", "rate", "per key", "rate per key", "fair"),
        [
            (
                view.name,
                str(view.running),
                str(view.waiting),
                _format_limit(view.concurrency)
                if view.declared
                else "not declared: nothing starts",
                _format_rate(view.rate, view.per_ms),
                _format_limit(view.per_key),
                _format_rate(view.rate_per_key, view.per_ms),
                "yes" if view.fair else "",
            )
            for view in views
        ],
    )


@app.command("set")
def set_(
    name: Annotated[str, typer.Argument(metavar="QUEUE", help="The name of a queue.")],
    concurrency: Annotated[
        str,
        typer.Option(
            "--concurrency", metavar="N", help="The maximum number of concurrent calls, or none."
        ),
    ] = "",
    rate: Annotated[
        str,
        typer.Option(
            "--rate",
            metavar="N",
            help="The maximum number of calls that start per period, or none.",
        ),
    ] = "",
    per: Annotated[
        str, typer.Option("--per", metavar="DURATION", help="The period of the rate, such as 1m.")
    ] = "",
    per_key: Annotated[
        str,
        typer.Option(
            "--per-key",
            metavar="N",
            help="The maximum number of concurrent calls per key, or none.",
        ),
    ] = "",
    rate_per_key: Annotated[
        str,
        typer.Option(
            "--rate-per-key",
            metavar="N",
            help="The maximum number of calls of each key that start per period, or none.",
        ),
    ] = "",
    fair: Annotated[
        bool | None,
        typer.Option(
            "--fair/--no-fair",
            help="Let the keys take turns, instead of starting the oldest call first.",
            show_default=False,
        ),
    ] = None,
    request: Request = None,
    node: Url = DEFAULT_URL,
    as_json: AsJson = False,
) -> None:
    """Change the limits of a queue. Limits that you omit are unchanged.

    A concurrency of 0 blocks all calls. The new limits apply until the code declares different ones.
    """
    changes: dict[str, Any] = {
        field: _parse_limit(option, text)
        for option, field, text in (
            ("--concurrency", "concurrency", concurrency),
            ("--rate", "rate", rate),
            ("--per-key", "per_key", per_key),
            ("--rate-per-key", "rate_per_key", rate_per_key),
        )
        if text
    }
    if per:
        changes["per"] = per
    if fair is not None:
        changes["fair"] = fair
    if not changes:
        refuse(
            "give a limit to change: --concurrency, --rate, --per, --per-key, --rate-per-key or --fair"
        )
    from raftoral.errors import Forbidden

    with client(node) as http:
        try:
            names = [view.name for view in http.queues()]
        except Forbidden:  # Only the note about a new queue needs the scope `read`.
            names = [name]
        http.set_queue(name, **changes, request=request)
    if name not in names:
        advice = did_you_mean(name, names)
        print_error(f"this has created the queue {name}, which nothing has used so far{advice}")
    report_success(f"queue {name} has new limits", as_json)


def _parse_limit(option: str, text: str) -> int | None:
    """Return the value of a limit's option; None for no limit. Exits with 2 unless it has at most nine digits."""
    if text == NONE:
        return None
    if not (text.isascii() and text.isdecimal()) or len(text) > 9:
        refuse(f"{option} must be a whole number, or `{NONE}` for no limit, not {text!r:.40}")
    return int(text)


def _format_limit(number: int | None) -> str:
    return "" if number is None else str(number)


def _format_rate(rate: int | None, millis: int) -> str:
    from raftoral.values import format_span, span_of

    return "" if rate is None else f"{rate} in {format_span(span_of(millis))}"
