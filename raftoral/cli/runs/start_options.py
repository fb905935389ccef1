"""The options that describe the start of a run, for `run` and `signal --start`."""

from __future__ import annotations

from typing import Annotated, Any

import typer

from raftoral.cli.shared.options import read_json, refuse

InputOption = Annotated[
    str,
    typer.Option(
        "--input", "-i", metavar="JSON|@FILE|-", help="The parameters: an object, or a list."
    ),
]
StartVersion = Annotated[
    int | None,
    typer.Option("--version", min=1, help="Default: the version that new runs take."),
]
StartQueue = Annotated[
    str | None,
    typer.Option("--queue", help="Wait in this queue before starting; see `queues`."),
]
QueueKey = Annotated[
    str,
    typer.Option("--key", help="The key for the queue's per-key limit, such as a customer."),
]
Priority = Annotated[
    int,
    typer.Option("--priority", min=1, max=9, help="The priority in the queue; 1 is highest."),
]
Labels = Annotated[
    list[str] | None,
    typer.Option("--label", metavar="NAME=VALUE", help="A label that filters find (repeatable)."),
]
CancelAfter = Annotated[
    str | None,
    typer.Option(
        "--cancel-after",
        metavar="DURATION",
        help="Cancel a run that has not ended this long after its start, such as 1h.",
    ),
]


def read_labels(options: list[str] | None) -> dict[str, str]:
    """Return the labels in the values of ``--label``."""
    labels: dict[str, str] = {}
    for option in options or ():
        name, equals, value = option.partition("=")
        if not equals:
            refuse(f"--label must be NAME=VALUE, such as tenant=acme, not {option!r:.60}")
        if labels.setdefault(name, value) != value:
            refuse(f"--label {name!r:.60} has two values; give it one")
    return labels


def read_input(text: str) -> Any:
    """Return the workflow's arguments in the value of ``--input``."""
    value = read_json(text, "--input")
    if not isinstance(value, (dict, list)):
        refuse('--input must be a JSON object such as {"order_id": "o-1"}, or a list of arguments')
    return value
