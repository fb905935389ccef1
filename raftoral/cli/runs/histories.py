"""The command `raftoral history`, which prints, follows or exports the events of a run.

An order has failed. ``raftoral history order-7`` prints a table of what it has done, and ``--follow`` prints the events
of a live run as they are recorded. ``--export`` writes a file for the debugger. The cause may lie in a child run, so
that file has the histories of the descendants too.

A *generation* is the part of a run between two restarts (continue-as-new or retry), and has a history of its own. A
`Notation` formats values in the workflow's language. `refuse` exits with 2, and `fail` with 1.
"""

from __future__ import annotations

from base64 import b64decode
from pathlib import Path  # noqa: TC003  # Typer reads the annotation.
from typing import TYPE_CHECKING, Annotated, Any

import typer

from raftoral.cli.shared.options import (
    DEFAULT_URL,
    AsJson,
    RunIdArgument,
    Url,
    client,
    fail,
    keep_out_of_git,
    notation_for,
    print_error,
    refuse,
)
from raftoral.replay.display.describe import describe

if TYPE_CHECKING:
    from raftoral.client.clients import Client
    from raftoral.interface.views import HistoryView
    from raftoral.replay.display.notation import Notation


def _child_history(http: Client, run_id: str, *, local: bool) -> HistoryView | None:
    """Return the history of a child, or None, with a warning, if it has not started or has expired."""
    from raftoral.client.clients import history_json, history_of
    from raftoral.errors import ResultExpired, UnknownRun

    try:
        return history_of(history_json(http, run_id, local=local, generation=None))
    except (UnknownRun, ResultExpired) as error:
        print_error(f"child {run_id} is missing from the export: {error}")
        return None


def history(
    run_id: RunIdArgument,
    local: Annotated[
        bool, typer.Option("--local", help="Read the node's own copy, which may be stale.")
    ] = False,
    follow: Annotated[
        bool, typer.Option("--follow", "-f", help="Keep printing events until the run ends.")
    ] = False,
    generation: Annotated[
        int | None,
        typer.Option(
            "--generation",
            min=0,
            metavar="N",
            help="An earlier generation of a run that continued as new or was retried.",
        ),
    ] = None,
    export: Annotated[
        Path | None,
        typer.Option(
            "--export",
            metavar="FILE.rhx",
            help="Write the history to a file for the debugger and for `raftoral replay`.",
        ),
    ] = None,
    node: Url = DEFAULT_URL,
    as_json: AsJson = False,
) -> None:
    """Show the history of a run."""
    from raftoral.cli.shared import render
    from raftoral.client.clients import history_json, history_of
    from raftoral.registry.notation import notation_of

    if follow:
        if local or export is not None or generation is not None:
            refuse("--follow cannot be combined with --local, --generation or --export")
        _follow(node, run_id, as_json)
        return
    with client(node) as http:
        # `body` is the node's JSON, from which the table is printed. `view` is the same history as an object.
        body = history_json(http, run_id, local=local, generation=generation)
        view = history_of(body)
        if export is not None:
            from raftoral.runtime.history.rhx import with_children

            view = with_children(view, lambda child: _child_history(http, child, local=local))
    if as_json and export is None:
        render.json(body)
        return
    if export is not None:
        from raftoral.runtime.history.rhx import open_private, write_rhx

        data = write_rhx(view)
        try:
            with open_private(export) as file:
                file.write(data)
        except OSError as error:
            fail(f"cannot write {export}: {error.strerror}")
        keep_out_of_git(export)
        # An export has the histories of the descendants in `below`.
        descendants = len(getattr(view, "below", ()))
        suffix = f", with the histories of {descendants:,} descendant runs" if descendants else ""
        print(f"{len(view.events)} events of run {view.run_id} written to {export}{suffix}")
        return
    notation = notation_of(view.kind, view.source, view.name, view.version)
    render.table(
        ("#", "time", "event"),
        [
            (str(e["position"]), render.timestamp(e["at"]), _event_text(e, notation))
            for e in body["events"]
        ],
    )
    # The first event, the run's start, has the number of the generation.
    number = body["events"][0]["fields"]["generation"]
    prefix = f"generation {number}, " if number else ""
    print(
        f"{view.name} version {view.version}, {prefix}{len(view.events)} events, read from node "
        f"{view.node}, sha256 {view.sha256}"
    )


def _event_text(event: dict[str, Any], notation: Notation) -> str:
    """Describe one event from a history's JSON.

    If the token lacks the `values` scope, the event has no bytes, so the node's redacted text is used.
    """
    from raftoral.replay.history import decode

    return (
        describe(decode(b64decode(event["bytes"])), notation)
        if event["bytes"]
        else str(event["text"])
    )


def _follow(node: str, run_id: str, as_json: bool) -> None:
    """Print each event as it is recorded, as a line of text or JSON."""
    from raftoral.cli.shared import render
    from raftoral.client.clients import follow_json
    from raftoral.convert import to_json

    with client(node) as http:
        generation, notation = 0, None
        try:
            for step in follow_json(http, run_id):
                if as_json:
                    print(to_json(step).decode(), flush=True)
                    continue
                if step["generation"] != generation:
                    generation = step["generation"]
                    print(f"-- generation {generation}")
                # A generation can change the version.
                if notation is None or step["position"] == 0:
                    view = http.show(run_id)
                    notation = notation_for(http, view.name, view.version)
                print(
                    f"{step['position']:>5}  {render.timestamp(step['at'])}  {_event_text(step, notation)}",
                    flush=True,
                )
        except KeyboardInterrupt:
            raise typer.Exit(130) from None
