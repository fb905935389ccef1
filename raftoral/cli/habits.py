"""Recognizes command lines that other tools have taught, and says what to type instead. None of them is accepted."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftoral.errors import UsageError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftoral.cli.argv import Line

_MISSING_COMMANDS: Final = {
    "result": ("show", "A run's result is part of its state"),
    "logs": ("history", "A run's `Log` lines are in its history"),
}
_OTHER_COMMANDS: Final = {
    "status": ("show", "`status` shows the cluster, and takes no run"),
    "start": ("run", "`start` starts a node, not a run"),
}
"""For a command that takes no argument, the one that does."""
_VALUE_OPTIONS: Final = {
    "run": "--input",
    "signal": "--payload",
    "update": "--payload",
    "complete": "--payload",
}


def refuse_missing_command(words: Sequence[str]) -> None:
    """Raise `UsageError` if the first word is a command of other tools."""
    if words[0] in ("rollback", "roll-back", "revert"):
        raise UsageError(
            f"there is no command `{words[0]}`; `raftoral versions activate NAME@VERSION` returns new runs to "
            "an earlier version"
        )
    if words[0] in _MISSING_COMMANDS:
        command, reason = _MISSING_COMMANDS[words[0]]
        raise _advice(f"there is no command `{words[0]}`. {reason}", command, *words[1:] or ["RUN"])


def refuse_extra_argument(line: Line, words: Sequence[str]) -> None:
    """Raise `UsageError` if an extra argument of a ``line`` belongs to another command, or to an option."""
    if not line.extra or "--help" in line.given:
        return
    position, argument = line.extra[0]
    if line.name == "start" and (argument.endswith(".py") or ":" in argument):
        raise _advice("the application needs --app", *words[:position], "--app", *words[position:])
    if line.name in _OTHER_COMMANDS:
        command, reason = _OTHER_COMMANDS[line.name]
        if len(line.extra) == 2 and command == "run":
            words = _with_option(words, line.extra[1][0], "--input")
        raise _advice(reason, command, *words[1:])
    option = _VALUE_OPTIONS.get(line.name)
    if option and option not in line.given and len(line.extra) == 1:
        raise _advice(f"the value needs {option}", *_with_option(words, position, option))


def _with_option(words: Sequence[str], position: int, option: str) -> list[str]:
    from raftoral.cli.shared.json_advice import is_file_name

    value = words[position]
    value = f"@{value}" if is_file_name(value) else value
    return [*words[:position], option, value, *words[position + 1 :]]


def _advice(reason: str, *words: str) -> UsageError:
    from raftoral.system.platforms import join_words

    return UsageError(f"{reason}; type: {join_words(['raftoral', *words])}")
