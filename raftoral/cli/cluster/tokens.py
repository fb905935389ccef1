"""The `tokens` commands: list, create and revoke API tokens."""

from __future__ import annotations

from typing import Annotated

import typer

from raftoral.cli.shared.options import (
    DEFAULT_URL,
    AsJson,
    Url,
    client,
    has_subcommand,
    print_error,
)

app = typer.Typer(help="List, create or revoke API tokens.")


@app.callback(invoke_without_command=True)
def tokens(context: typer.Context, node: Url = DEFAULT_URL, as_json: AsJson = False) -> None:
    """List the tokens, without their secrets."""
    if has_subcommand(context):
        return
    from raftoral.cli.shared import render

    with client(node) as http:
        views = http.tokens()
    if as_json:
        render.json(views)
        return
    rows = [
        (t.id, t.name, ",".join(t.scopes), t.state, render.timestamp(t.expires_at)) for t in views
    ]
    render.table(("id", "name", "scopes", "state", "expires"), rows)


@app.command()
def create(
    scope: Annotated[
        str,
        typer.Option(
            "--scope",
            help="Comma-separated: read, values, act, operate, admin, work, all; or OPERATION[:TARGET].",
        ),
    ],
    expires: Annotated[
        str, typer.Option("--expires", metavar="DURATION", help="How long the token is valid.")
    ] = "90d",
    name: Annotated[str, typer.Option("--name", help="The holder's name, for the audit log.")] = "",
    node: Url = DEFAULT_URL,
) -> None:
    """Create a token and print it. It cannot be shown again.

    read: names and states. values: inputs, results and messages. act: start, signal, update, retry, resume, resolve.
    operate: pause, cancel, terminate, fork, delete, deploy, schedules, queues. admin: nodes, tokens and, with values,
    backups. work: take steps as a worker. No scope includes another.

    For one job, name its operation, and the workflow, topic, schedule or queue: `--scope publish_event:payments`.
    A refused request names the scope that it needs.
    """
    with client(node) as http:
        print(http.create_token(scope, name=name, expires=expires))


@app.command()
def revoke(
    token: Annotated[
        str, typer.Argument(metavar="ID", help="The token's id, from `raftoral tokens`.")
    ],
    node: Url = DEFAULT_URL,
) -> None:
    """Revoke a token. Exit code 5: some nodes have not confirmed the revocation yet."""
    with client(node) as http:
        report_revocation("the token", http.revoke_token(token))


def report_revocation(subject: str, unconfirmed: list[int]) -> None:
    """Report a revocation. If any nodes have not confirmed it, list them and exit with 5."""
    print(f"{subject} is revoked")
    if unconfirmed:
        nodes = ", ".join(map(str, unconfirmed))
        print_error(
            f"these nodes have not confirmed it: {nodes}. Their API may accept it for up to five minutes"
        )
        raise typer.Exit(5)
