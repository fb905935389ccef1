"""Options that several commands share, and how their texts are read."""

from __future__ import annotations

import sys
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final, NoReturn

import typer

if TYPE_CHECKING:
    from collections.abc import Sequence
    from datetime import datetime

    from raftoral.client.clients import Client
    from raftoral.registry.definition import Definition

DEFAULT_URL = "http://127.0.0.1:7480"


def _or_near(context: typer.Context, param: typer.CallbackParam, url: str) -> str:
    source = context.get_parameter_source(param.name or "")
    return node_url(url, is_default=source is not None and source.name == "DEFAULT")


def node_url(url: str, *, is_default: bool) -> str:
    """Return the URL that was given, else that of the one node in the current folder, if there is one."""
    from raftoral.transport.unix import nodes_in, socket_of

    if not is_default:
        return f"unix:{socket_of(url)}" if url and ":" not in url and Path(url).is_dir() else url

    near = nodes_in(Path())
    return f"unix:{near[0]}" if len(near) == 1 else url


Url = Annotated[
    str,
    typer.Option(
        "--node",
        metavar="URL",
        envvar="RAFTORAL_NODE",
        callback=_or_near,
        help="The node's URL or data folder. A single node whose data folder is in the current folder is found automatically.",
    ),
]
AsJson = Annotated[bool, typer.Option("--json", help="Print JSON.")]
Reason = Annotated[str, typer.Option("--reason", help="The reason; it is recorded in the history.")]
Request = Annotated[
    str | None,
    typer.Option(
        "--request", metavar="ID", help="An idempotency key: repeats with the same id apply once."
    ),
]
OtherUndo = Annotated[
    bool,
    typer.Option(
        "--other-undo", help="Accept that completed steps would be compensated differently."
    ),
]
Sign = Annotated[
    Path | None,
    typer.Option(
        "--sign", metavar="KEY", help="The private key, if the nodes require a signature."
    ),
]
Attributes = Annotated[
    list[str] | None,
    typer.Option(
        "--attr",
        metavar="CELL=JSON",
        help="Only runs where this searchable cell has this value (repeatable).",
    ),
]
Where = Annotated[
    str,
    typer.Option(
        "--where",
        metavar="FILTER",
        help='Only these runs, for example: error == "Timeout" or (age > 2h and cells.total >= 100).',
    ),
]
_LAYOUT = "\n\t"

PATIENCE_S: Final = 30.0
"""How long a command that must know its outcome asks for it."""

RunIdArgument = Annotated[str, typer.Argument(metavar="RUN", help="The id of a run.")]


def leaves_to_subcommand(context: typer.Context) -> bool:
    """Return whether a subcommand follows; an option before it is refused, not lost."""
    if context.invoked_subcommand is None:
        return False
    for param in context.command.params:
        source = context.get_parameter_source(param.name or "")
        if source is not None and source.name == "COMMANDLINE":
            refuse(f"write {param.opts[0]} after `{context.invoked_subcommand}`")
    return True


def client(url: str) -> Client:
    """Return a client of the node at ``url``; close it by using it as a context."""
    from raftoral.client.clients import Client
    from raftoral.errors import UsageError

    from . import logs

    logs.set_up("warning")
    try:
        return Client(url)
    except UsageError as error:
        refuse(str(error))


def client_of_all(url: str) -> Client:
    """Return a client of the node at ``url`` that goes on with the other nodes if that one is lost."""
    from raftoral.client.clients import Client

    with client(url) as http:
        others = [each.http for each in http.nodes() if each.alive and each.http and not each.this]
    if url.startswith("unix:"):
        others = []  # They would ask for a token, and perhaps for TLS.
    return Client(
        [url, *(f"{url.partition(':')[0]}://{each}" for each in others)], patience=PATIENCE_S
    )


def signature_of(key: Path | None, definitions: Sequence[Definition]) -> bytes:
    """Return the signature of definitions; empty without a key."""
    if key is None:
        return b""
    from raftoral.errors import UsageError
    from raftoral.security.signing import sign

    try:
        return sign(key, [each.encode() for each in definitions])
    except UsageError as error:
        refuse(str(error))


def tell(message: str) -> None:
    """Print a message on stderr; text from others in it cannot control the terminal."""
    from raftoral.replay.text import visible

    print(f"raftoral: {visible(message, keep=_LAYOUT)}", file=sys.stderr)


def refuse(message: str) -> NoReturn:
    """Say that the command was called wrongly, and exit with 2."""
    tell(message)
    raise typer.Exit(2)


def fail(message: str) -> NoReturn:
    """Say what failed, and exit with 1."""
    tell(message)
    raise typer.Exit(1)


def read_text(name: str, option: str, limit: str = "") -> str:
    """Return the text of the file ``name``, or of standard input for ``-``; ``limit`` says how much is allowed."""
    from raftoral import textfiles

    try:
        return textfiles.read_stdin() if name == "-" else textfiles.read_text(Path(name))
    except OSError as error:
        refuse(f"{option}: cannot read {name}: {error.strerror}")
    except textfiles.NotText as error:
        more = f"; {limit}" if limit and isinstance(error, textfiles.TooLarge) else ""
        refuse(f"{option}: {'standard input' if name == '-' else name} {error}{more}")


def read_json(text: str, option: str) -> Any:
    """Return the value of a JSON string, of the file after ``@``, or of standard input for ``-``."""
    import json

    from raftoral.codec import VALUE_BYTES_MAX
    from raftoral.convert import from_json
    from raftoral.errors import InvalidInput

    def check_keys(pairs: list[tuple[str, Any]]) -> None:
        seen = set()
        for key, _ in pairs:
            if key in seen:
                refuse(f"{option}: the key {key!r:.60} appears twice in one object")
            seen.add(key)

    if text == "-" or text.startswith("@"):
        limit = f"a value may take {VALUE_BYTES_MAX // 1024} KiB"
        text = read_text(text.removeprefix("@"), option, limit)
    try:
        value = from_json(text)
    except InvalidInput as error:
        refuse(f'{option}: {error}. Write {option} \'{{"name": "value"}}\', @FILE or -')
    with suppress(RecursionError):  # Such a value is rejected when it is sent.
        json.loads(text, object_pairs_hook=check_keys, parse_int=str, parse_float=str)
    return value


def done(text: str, as_json: bool, answer: object = None) -> None:
    """Say what was done: ``text`` for people, or ``answer`` (none: that it worked) as JSON."""
    if not as_json:
        print(text)
        return
    from raftoral.cli import render

    render.json({"ok": True} if answer is None else answer)


def moment(text: str | None, option: str) -> datetime | None:
    """Return the instant that an option says, or how long ago it was (``2h``); None for none."""
    return None if text is None else needed_moment(text, option)


def needed_moment(text: str, option: str) -> datetime:
    """Return the instant that an option says; without a zone it is meant in UTC."""
    from datetime import UTC, datetime

    from raftoral.values import parse_span

    try:
        return datetime.now(UTC) - parse_span(text)
    except ValueError:
        pass
    try:
        at = datetime.fromisoformat(text)
    except ValueError:
        refuse(f"{option} is an instant such as 2026-11-25T09:00Z, or how long ago, such as 2h")
    return at if at.tzinfo is not None else at.replace(tzinfo=UTC)


def host_port(text: str, option: str) -> tuple[str, int]:
    """Return the parts of ``HOST:PORT``, the host as it is written; the port is from 0 to 65535."""
    from raftoral.errors import UsageError
    from raftoral.transport.addresses import split_address

    try:
        _, port = split_address(text)
    except UsageError:
        refuse(f"{option} is HOST:PORT, such as 127.0.0.1:7480, not {text!r}")
    return text.rpartition(":")[0], port


def split(values: Sequence[str]) -> list[str]:
    """Return the parts of a repeatable option whose values may also be separated by commas."""
    return [part.strip() for value in values for part in value.split(",") if part.strip()]


def attributes_of(texts: list[str] | None) -> dict[str, Any]:
    """Return cells and values of ``CELL=JSON``; a value that is not JSON is a string."""
    cells: dict[str, Any] = {}
    for path, value in map(_attribute, texts or ()):
        if cells.setdefault(path, value) != value:
            refuse(f"--attr has two values for {path}; to match either, use --where with `or`")
    return cells


def _attribute(text: str) -> tuple[str, Any]:
    from raftoral.convert import from_json
    from raftoral.errors import InvalidInput

    path, equals, value = text.partition("=")
    if not equals or not path:
        refuse(f"--attr is CELL=JSON, such as status=paid, not {text!r}")
    try:
        return path, from_json(value)
    except InvalidInput:
        return path, value
