"""Tells the user to add ``--node`` to the commands that a command's output advises.

`raftoral show r --node prod` advises `raftoral retry r`, which would go to another node or to none. The advice is not
edited: a node's message may quote a user's text, which can contain anything, and some advice is about another node.
Instead, a last line on stderr gives the option.
"""

from __future__ import annotations

import os
import re
import shlex
import sys
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from typing import TYPE_CHECKING, Any, Final

from raftoral.cli.argv import scan

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from typing import TextIO

_ADVICE: Final = re.compile(r"(?:`|(?<!Usage): )raftoral ([a-z][^`\n]*)")
"""Matches an advised command, after a backtick or a colon, but not the line that starts with "Usage"."""

_COMMANDS_MAX: Final = 100
"""How many different commands are remembered, since `tail` prints without end."""


class _Watched:
    """Passes all output on, and collects the commands in it."""

    def __init__(self, stream: TextIO, advised: set[str]) -> None:
        self._stream, self._advised = stream, advised

    def write(self, text: str) -> int:
        count = self._stream.write(text)
        if len(self._advised) < _COMMANDS_MAX:
            self._advised.update(_ADVICE.findall(text))
        return count

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


@contextmanager
def watching(words: Sequence[str]) -> Iterator[None]:
    """Print the hint after the command line ``words``, if its output needs it."""
    if sys.stdout is None or sys.stderr is None:  # The shell has closed it.
        yield
        return
    advised: set[str] = set()
    out: Any = _Watched(sys.stdout, advised)
    err: Any = _Watched(sys.stderr, advised)
    with redirect_stdout(out), redirect_stderr(err):
        yield
    if advised and (node := _chosen_node(words)) and any(map(_lacks_node, advised)):
        from raftoral.cli.shared.options import print_error
        from raftoral.client.wire import without_password

        option = shlex.join(["--node", without_password(node)])
        sys.stdout.flush()
        print_error(f"note: to reach the same node, add `{option}` to the commands above")


def _scanned(words: Sequence[str]) -> Any:
    """Match the words of a command line to its command and parameters, without running it."""
    from typer.main import get_command

    from raftoral.cli.root import app_for

    return scan(get_command(app_for(words)), words)


def _chosen_node(words: Sequence[str]) -> str:
    """Return the value of --node, or "" if the hint is needless.

    It is needless if a command without the option finds the same node, and for --json and --help.
    """
    from raftoral.cli.shared.options import DEFAULT_URL, node_url

    # `given` maps each option on the command line to its values.
    given = _scanned(words).given
    if "--node" not in given or given.keys() & {"--json", "--help"}:
        return ""
    node: str = given["--node"][-1]
    variable = os.environ.get("RAFTORAL_NODE")
    # The node that a command without --node would reach. `node_url` turns a data folder into its socket's URL.
    otherwise = node_url(variable or DEFAULT_URL, is_default=not variable)
    return "" if node_url(node, is_default=False) == otherwise else node


def _lacks_node(command: str) -> bool:
    """Return whether an advised command takes --node, but does not have it."""
    line = _scanned(command.split())
    return "--node" in line.options() and "--node" not in line.given
