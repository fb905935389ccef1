"""Translate deprecated options of `dev` and `repl` into current commands, with a warning."""

from __future__ import annotations

import os
import shlex
from argparse import ArgumentError, ArgumentParser
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftoral.cli.shared.options import DEFAULT_URL, print_error
from raftoral.errors import UsageError
from raftoral.system.textfiles import NotText, read_stdin, read_text

if TYPE_CHECKING:
    from argparse import Namespace
    from collections.abc import Sequence

_NODE_OPTIONS: Final = ("listen", "advertise", "join", "groups", "name", "insecure")
_OPTIONS: Final = {"dev": ("app", *_NODE_OPTIONS), "repl": ("history", "script")}


def rewrite_deprecated(words: list[str]) -> list[str]:
    """Rewrite a `dev` or `repl` command line to replace its deprecated options.

    `repl --script` has no exact replacement, so it is executed here and raises `SystemExit`.
    """
    command, *rest = words
    names = {word.partition("=")[0] for word in rest}
    used = [f"--{name}" for name in _OPTIONS[command] if f"--{name}" in names]
    if not used:
        return words
    if names & {"-h", "--help"}:
        return [command, "--help"]
    return (_rewrite_dev if command == "dev" else _rewrite_repl)(
        rest, f"{command} {' '.join(used)}"
    )


def _parse(words: Sequence[str], *options: str) -> tuple[Namespace, list[str]]:
    """Parse ``options`` from ``words``. Return their values and the remaining words."""
    parser = ArgumentParser(add_help=False, allow_abbrev=False, exit_on_error=False)
    for name in options:
        parser.add_argument(f"--{name}", action="append")
    try:
        parsed, rest = parser.parse_known_args(words)
    except ArgumentError as error:
        raise UsageError(str(error)) from None
    for name in options:
        if values := getattr(parsed, name):
            if len(set(values)) > 1:
                raise UsageError(f"--{name} takes one value, but was given {len(values)}")
            setattr(parsed, name, values[0])
    return parsed, rest


def _warn(old: str, words: list[str], suffix: str = "") -> list[str]:
    """Print that ``old`` is deprecated in favour of the command line ``words``, and return ``words``."""
    print_error(f"warning: `{old}` is deprecated; use `raftoral {shlex.join(words)}`{suffix}")
    return words


def _rewrite_dev(words: list[str], old: str) -> list[str]:
    """Return the replacement for a `dev` command line. ``old`` is the deprecated usage, such as ``dev --app``."""
    if old == "dev --app":
        parsed, rest = _parse(words, "app")
        return _warn(old, ["dev", parsed.app, *rest])
    # These options configure a cluster node, so translate the command to `start`.
    parsed, rest = _parse(words, "data")
    trust = [] if "RAFTORAL_TRUST" in os.environ else ["--trust", "user"]
    return _warn(old, ["start", "--data", parsed.data or ".raftoral", *trust, *rest])


def _rewrite_repl(words: list[str], old: str) -> list[str]:
    """Return the replacement for a `repl` command line. With --script, run the script and exit instead."""
    parsed, rest = _parse(words, "history", "script", "on", "app", "node", "generation")
    targets = [word for word in rest if not word.startswith("-")]
    if len(targets) != 1:
        raise UsageError(f"`{old}` needs one file or run; see `raftoral repl --help`")
    (target,) = targets
    rest.remove(target)
    if parsed.history is not None:
        if not target.endswith(".rwf") or parsed.on is not None:
            raise UsageError("--history needs a .rwf file; use `raftoral repl HISTORY --on FILE`")
        target, parsed.on = parsed.history, target
    for name in ("on", "app", "node", "generation", "script"):
        if (value := getattr(parsed, name)) is not None:
            rest += [f"--{name}", value]
    if parsed.script is None:
        return _warn(old, ["repl", target, *rest])
    _warn(old, ["debug", target, *rest], ", with `event` for `step` and `reverse-event` for `back`")
    raise SystemExit(_run_script(target, parsed))


def _run_script(target: str, parsed: Namespace) -> int:
    """Run a debugger script in the deprecated syntax on ``target``, and return the exit code."""
    from raftoral.errors import RaftoralError
    from raftoral_repl.deprecated import run_script
    from raftoral_repl.opening import Cluster, Sources
    from raftoral_repl.session import Session

    name = parsed.script
    try:
        text = read_stdin() if name == "-" else read_text(Path(name))
    except (OSError, NotText) as error:
        raise UsageError(f"--script: cannot read {name}: {error}") from None
    cluster = Cluster(parsed.node or os.environ.get("RAFTORAL_NODE") or DEFAULT_URL)
    try:
        session = Session(Sources(cluster, parsed.app))
        session.open(target, parsed.on)
        return run_script(session, text.splitlines(), name)
    except RaftoralError as error:
        print_error(str(error))
        return 1
    finally:
        cluster.close()
