"""Match the words of a possibly incomplete command line to a command and its parameters.

Shell completion and usage checks need to know what each word means, even in a line that Click would reject. After the
words ``versions show``, for example, `scan` has found the subcommand, and `Line.expected` returns the argument that
comes next. No value is converted, and no command is run.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterable


class Line:
    """A scanned command line.

    ``command`` and the parameters are Click's objects. ``name`` is the full name of ``command``, such as ``versions
    show``. ``given`` maps each parameter (an option's first flag, or an argument's name) to its values. ``pending`` is
    the option that still needs a value, if any. ``surplus`` has the arguments that no parameter takes, and
    ``has_unknown`` says whether an option is unknown.
    """

    def __init__(self, command: Any) -> None:
        self.command = command
        self.name = ""
        self.given: dict[str, list[str]] = {}
        self.pending: Any = None
        self.options_ended = False
        """Whether ``--`` has been seen, after which no word is an option."""
        self.surplus: list[str] = []
        self.has_unknown = False

    def options(self) -> dict[str, Any]:
        """Return a mapping from each flag of the command to its option."""
        return {
            flag: param
            for param in self.command.params
            if param.param_type_name == "option"
            for flag in (*param.opts, *param.secondary_opts)
        }

    def expected(self) -> Any:
        """Return the parameter that would receive the next non-option word, or None."""
        # An argument with a negative `nargs` takes any number of words.
        unfilled = (
            param
            for param in self.command.params
            if param.param_type_name == "argument"
            and (param.nargs < 0 or param.opts[0] not in self.given)
        )
        return self.pending or next(unfilled, None)

    def add(self, word: str) -> None:
        """Consume the next word. Unknown words are skipped; the real parser reports them."""
        # A lone "-" is a value, which stands for standard input.
        looks_like_option = word.startswith("-") and word != "-"
        if self.pending or self.options_ended or not looks_like_option:
            # The name of a subcommand, unless an option is waiting for its value.
            if word in getattr(self.command, "commands", ()) and not self.pending:
                self.command, self.name = self.command.commands[word], f"{self.name} {word}".strip()
            elif param := self.expected():
                self._assign(param, word)
            else:
                self.surplus.append(word)
        elif word == "--":
            self.options_ended = True
        elif word in ("-h", "--help"):
            self.given["--help"] = [word]
        elif word.startswith("--"):
            flag, equals, value = word.partition("=")
            self._option(flag, value if equals else None)
        else:  # Short options can be combined, and the last can have its value attached: -wi{}
            for end, letter in enumerate(word[1:], 2):
                if self._option(f"-{letter}", word[end:] or None):
                    break

    def _option(self, flag: str, value: str | None) -> bool:
        """Consume an option, with the ``value`` that is attached to it, if any.

        Return whether that uses up the word. That is False for a known boolean flag, since in ``-wi`` another option
        follows.
        """
        param = self.options().get(flag)
        if param is None:
            self.has_unknown = True
            return True
        if param.is_flag:
            # `secondary_opts` has the negative form, such as --no-fair. Record which form was given, so that giving
            # both counts as two different values.
            self._assign(param, flag if flag in param.secondary_opts else param.opts[0])
        elif value is None:
            self.pending = param
        else:
            self._assign(param, value)
        return not param.is_flag

    def _assign(self, param: Any, value: str) -> None:
        self.given.setdefault(param.opts[0], []).append(value)
        self.pending = None


def scan(root: Any, words: Iterable[str]) -> Line:
    """Scan ``words``, the arguments after the program name, starting at the ``root`` command."""
    line = Line(root)
    for word in words:
        line.add(word)
    return line
