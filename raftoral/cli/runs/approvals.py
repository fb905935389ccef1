"""`raftoral approvals` and `raftoral decide`.

An *approval* is a step that waits for a person's decision. Its *request* is what the workflow shows that person.
"""

from __future__ import annotations

import shlex
from typing import Annotated

import typer

from raftoral.cli.shared.options import (
    DEFAULT_URL,
    AsJson,
    Url,
    client,
    read_json,
    report_success,
)


def approvals(
    workflow: Annotated[
        str | None, typer.Option("--workflow", metavar="NAME", help="Only those of this workflow.")
    ] = None,
    name: Annotated[
        str | None, typer.Option("--name", metavar="KEY", help="Only the approvals with this key.")
    ] = None,
    limit: Annotated[int, typer.Option("--limit", min=1, help="How many to list at most.")] = 100,
    after: Annotated[
        str | None, typer.Option("--after", metavar="CURSOR", help="Continue an earlier list.")
    ] = None,
    node: Url = DEFAULT_URL,
    as_json: AsJson = False,
) -> None:
    """List the open approvals of all runs, oldest first."""
    from dataclasses import asdict

    from raftoral.cli.shared import render
    from raftoral.replay.display.notation import PYTHON

    with client(node) as http:
        found = http.approvals(workflow=workflow, name=name, limit=limit, after=after)
        # A page does not say whether more follow, so ask for one more.
        has_more = bool(
            found and http.approvals(workflow=workflow, name=name, limit=1, after=found[-1].cursor)
        )
    if as_json:
        render.json([*map(asdict, found)])
        return
    # `PYTHON.value` writes a value as it would look in Python.
    rows = [
        (
            each.id,
            each.workflow,
            each.name,
            render.timestamp(each.since),
            PYTHON.value(each.request),
        )
        for each in found
    ]
    render.table(("id", "workflow", "name", "since", "request"), rows)
    if has_more:
        render.line(f"more follow; add --after {shlex.quote(found[-1].cursor)}")


def decide(
    approval: Annotated[str, typer.Argument(metavar="ID", help="The id that `approvals` lists.")],
    payload: Annotated[
        str,
        typer.Option(
            "--payload",
            "-p",
            metavar="JSON|@FILE|-",
            help='The decision, such as {"approved": true}.',
        ),
    ],
    node: Url = DEFAULT_URL,
    as_json: AsJson = False,
) -> None:
    """Decide an approval, by its id.

    You can safely repeat the command; a second, different decision is refused.
    """
    decision = read_json(payload, "--payload")
    with client(node) as http:
        http.decide(approval, decision)
    report_success("the decision is recorded", as_json)
