"""The command table. A command's handler yields its output, and the handler's docstring is its help text.

For example, ``@command("print p", "EXPR")`` registers a handler under the name `print`, with the alias `p`.
The module's name is the command's group in `help`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple, TypeAlias

from raftoral.errors import RaftoralError, UsageError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from raftoral_repl.output import Line
    from raftoral_repl.session import Session

Output: TypeAlias = "Iterator[Line | str]"
Handler: TypeAlias = "Callable[[Session, str], Output]"


class Command(NamedTuple):
    """A debugger command. ``usage`` shows its arguments, with optional ones in brackets."""

    name: str
    aliases: list[str]
    usage: str
    help: str
    group: str
    run: Handler


class ExpectationFailed(RaftoralError):
    """An `expect` command failed."""


COMMANDS: dict[str, Command] = {}


def command(names: str, usage: str = "", help: str = "") -> Callable[[Handler], Handler]:
    """Return a decorator that registers a command. ``names`` is its name, followed by its aliases."""

    def register(run: Handler) -> Handler:
        name, *aliases = names.split()
        text = " ".join((help or run.__doc__ or "").split())
        COMMANDS[name] = Command(name, aliases, usage, text, run.__module__.rpartition(".")[2], run)
        return run

    return register


def parse_number(text: str, description: str, below: int = 10**9) -> int:
    """Parse a non-negative integer less than ``below``. Raises `UsageError` for anything else."""
    if not (text.isascii() and text.isdecimal() and len(text) < 10 and int(text) < below):
        bounds = f" from 0 to {below - 1}" if below < 10**9 else ""
        raise UsageError(f"{description} must be a number{bounds}, not `{text}`")
    return int(text)
