"""The command `tail`, which prints the *stream* of a run: the items that its activities emit while they work."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Any

import typer

from raftoral.cli.shared.options import DEFAULT_URL, AsJson, RunIdArgument, Url, client
from raftoral.replay.display.text import visible

if TYPE_CHECKING:
    from collections.abc import Iterable


def tail(
    run_id: RunIdArgument,
    after: Annotated[
        str | None,
        typer.Option("--after", metavar="ID", help="Start after this item; --json shows the ids."),
    ] = None,
    node: Url = DEFAULT_URL,
    as_json: AsJson = False,
) -> None:
    """Print the items that the activities of a run emit, until the run ends."""
    from raftoral.client.transport import HttpTransport
    from raftoral.client.wire import iter_blocking
    from raftoral.convert import to_json
    from raftoral.interface.operations.streams import ReadStream

    with client(node) as http:
        try:
            op = ReadStream(run_id, after)
            # Read the items as the plain maps that the API sends, which --json prints unchanged.
            items = iter_blocking(HttpTransport(http.node.http).bodies_of(op, exact=False))
            if as_json:
                for item in items:
                    print(to_json(item).decode(), flush=True)
            else:
                _print_text(items)
        except KeyboardInterrupt:
            # The shell's exit code for Ctrl-C.
            raise typer.Exit(130) from None


def _print_text(items: Iterable[dict[str, Any]]) -> None:
    """Print strings as continuous text and other values as lines of JSON, each source under a heading.

    An item's ``source`` names the step that has emitted it. ``first`` means that this source starts, or starts again in
    a new ``attempt``. ``missed`` counts the items that were dropped just before it.
    """
    from raftoral.convert import to_json

    source, is_mid_line = "", False
    try:
        for item in items:
            value, lines = item["value"], []
            if item["missed"]:
                lines.append(f"-- {item['missed']:,} missed")
            if item["first"] or item["source"] != source:
                source = item["source"]
                attempt = f", attempt {item['attempt']}" if item["attempt"] > 1 else ""
                lines.append(f"-- {source}{attempt}{'' if item['first'] else ', continued'}")
            if not isinstance(value, str):
                lines.append(to_json(value).decode())
            # `visible` escapes control characters, so that an item cannot control the terminal.
            text = "".join(f"{visible(line)}\n" for line in lines)
            # Headings and JSON need lines of their own, so end the running text first.
            text = ("\n" if is_mid_line and bool(lines) else "") + text
            if isinstance(value, str):
                text += visible(value, keep="\n\t")
            is_mid_line = not text.endswith("\n") if text else is_mid_line
            print(text, end="", flush=True)
    finally:
        if is_mid_line:
            print()
