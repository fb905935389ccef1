"""Assigns the words of a command line, finished or not, to a command and its parameters. Converts and runs nothing."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterable


class Line:
    """A scanned command line.

    ``name`` is that of the ``command``, such as ``versions show``. ``given`` has the words for each parameter, by an
    option's first flag or an argument's name. ``pending`` is an option that still lacks its value.
    """

    def __init__(self, command: Any) -> None:
        self.command = command
        self.name = ""
        self.given: dict[str, list[str]] = {}
        self.pending: Any = None
        self.options_ended = False

    def options(self) -> dict[str, Any]:
        """Return the options of the command by each of their flags."""
        return {
            flag: param
            for param in self.command.params
            if param.param_type_name == "option"
            for flag in (*param.opts, *param.secondary_opts)
        }

    def expected(self) -> Any:
        """Return the parameter that a word other than an option would go to, or None."""
        free = (
            param
            for param in self.command.params
            if param.param_type_name == "argument"
            and (param.nargs < 0 or param.opts[0] not in self.given)
        )
        return self.pending or next(free, None)

    def add(self, word: str) -> None:
        """Take the next word. Unknown ones are skipped: the parser reports them."""
        if self.pending or self.options_ended or word == "-" or not word.startswith("-"):
            if word in getattr(self.command, "commands", ()) and not self.pending:
                self.command, self.name = self.command.commands[word], f"{self.name} {word}".strip()
            elif param := self.expected():
                self._give(param, word)
        elif word == "--":
            self.options_ended = True
        elif word in ("-h", "--help"):
            self.given["--help"] = [word]
        elif word.startswith("--"):
            flag, equals, value = word.partition("=")
            self._option(flag, value if equals else None)
        else:  # Short options may be joined, and the last may have its value attached: -wi{}
            for at, letter in enumerate(word[1:], 2):
                if self._option(f"-{letter}", word[at:] or None):
                    break

    def _option(self, flag: str, value: str | None) -> bool:
        """Take an option; return False if it is a flag, which has no value."""
        param = self.options().get(flag)
        if param is None:
            return True
        if param.is_flag:
            self._give(param, flag if flag in param.secondary_opts else param.opts[0])
        elif value is None:
            self.pending = param
        else:
            self._give(param, value)
        return not param.is_flag

    def _give(self, param: Any, value: str) -> None:
        self.given.setdefault(param.opts[0], []).append(value)
        self.pending = None


def scan(root: Any, words: Iterable[str]) -> Line:
    """Return what the words after the program's name mean to the root command."""
    line = Line(root)
    for word in words:
        line.add(word)
    return line
