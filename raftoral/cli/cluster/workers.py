"""The `workers` commands: list the workers and their activities, and forget an activity.

A *worker* runs activities for a cluster without being a member. A *taker* is a worker, or a node that runs steps for
other nodes. Each has a fixed number of *slots*, one for each step that it runs at a time.
"""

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
    report_success,
)

app = typer.Typer(help="List the workers and their activities, or forget an activity.")


@app.callback(invoke_without_command=True)
def workers(context: typer.Context, node: Url = DEFAULT_URL, as_json: AsJson = False) -> None:
    """List the workers and their activities, or forget an activity."""
    if has_subcommand(context):
        return
    with client(node) as http:
        view = http.workers()
    from raftoral.cli.shared import render

    if as_json:
        render.json(view)
        return
    if view.activities:
        render.table(
            ("activity", "takers", "slots", "running", "waiting", "on nodes"),
            [
                (
                    each.name,
                    *map(str, (len(each.takers), each.slots, each.running, each.waiting)),
                    ", ".join(map(str, each.nodes)),
                )
                for each in view.activities
            ],
        )
        print()
    if view.takers:
        render.table(
            ("taker", "state", "slots", "running"),
            [(each.name, each.state, str(each.slots), str(each.running)) for each in view.takers],
        )
    else:
        print("no worker is connected; `raftoral worker` starts one")
    for silent in view.silent_nodes:
        print_error(f"node {silent} is not responding, so its steps are not counted")


@app.command()
def forget(
    activity: Annotated[str, typer.Argument(metavar="ACTIVITY", help="The name of an activity.")],
    node: Url = DEFAULT_URL,
    as_json: AsJson = False,
) -> None:
    """Forget an activity that workers will not have again.

    Unless a node has it, its runs then park instead of waiting. They continue if a worker starts with it.
    Given an outbox's name, as a node's log prints it, timers no longer wait for that outbox.
    """
    with client(node) as http:
        # Workers can also deliver an *outbox*, a table of signals in the application's database. The node itself checks
        # such a name.
        is_outbox = activity.startswith("outbox:")
        # `offered` marks the activities that a worker has announced to the cluster.
        offered = {each.name for each in http.workers().activities if each.offered}
        if not is_outbox and activity not in offered:
            print_error(
                f"no worker has offered an activity {activity!r:.100}; `raftoral workers` lists them"
            )
            raise typer.Exit(3)
        http.forget_activity(activity)
    report_success(f"{'' if is_outbox else 'activity '}{activity} is forgotten", as_json)
