"""The loops around the commands: a conversation, and a script. No terminal library is needed here."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple, Protocol

from raftoral.errors import RaftoralError
from raftoral_repl import words
from raftoral_repl.commands import execute
from raftoral_repl.commands.table import Unexpected
from raftoral_repl.suggest import is_complete
from raftoral_repl.words import Line, printable

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from raftoral_repl.session import Session

UNEXPECTED, DIVERGED, BAD_SCRIPT = 1, 2, 3
"""The exit codes of a script; the highest one counts."""


class Terminal(Protocol):
    """Where commands come from and output goes."""

    def read(self) -> str:
        """Return the next command; `EOFError` if there is none."""
        ...

    def write(self, line: Line) -> None:
        """Show a line of output."""
        ...


class Pipe:
    """A `Terminal` without an editor or colours. With ``echo`` it prints the commands too, as a transcript."""

    def __init__(self, session: Session, lines: Iterable[str], *, echo: bool = True) -> None:
        self._session, self._lines, self._echo = session, iter(lines), echo

    def read(self) -> str:
        if not self._echo:
            print(self._session.prompt, end="", flush=True)
        _, text = next(commands_of(self._lines), (0, None))
        if text is None:
            raise EOFError
        if self._echo:
            say(self, [self._session.prompt + text])
        return text

    def write(self, line: Line) -> None:
        print(line.text, flush=True)


def commands_of(lines: Iterable[str]) -> Iterator[tuple[int, str]]:
    """Yield each command with the number of its last line."""
    begun: list[str] = []
    for number, line in enumerate(lines, 1):
        begun.append(line.rstrip("\r\n"))
        if is_complete("\n".join(begun)):
            yield number, "\n".join(begun)
            begun = []
    if begun:
        yield number, "\n".join(begun)


def say(terminal: Terminal, lines: Iterable[Line | str]) -> None:
    """Write lines, each as soon as it is there."""
    for line in printable(lines):
        terminal.write(line)


def converse(session: Session, terminal: Terminal, problem: str = "") -> None:
    """Answer commands until the user leaves. ``problem`` says why no run could be opened."""
    say(terminal, [Line(f"error: {problem}", "error")] if problem else [])
    if session.opened or (session.sources.draft and not problem):
        say(terminal, words.opened(session))
    elif session.sources.draft:
        say(terminal, [Line("correct it and save; in a pipe, type `reload`", "note")])
    else:
        say(terminal, ["`open` opens a run, `runs` and `help` list more"])
    while True:
        try:
            say(terminal, execute(session, terminal.read()))
        except EOFError:
            return
        except KeyboardInterrupt:
            say(terminal, [Line("interrupted; `quit` or Ctrl-D leaves", "note")])
        except RaftoralError as error:
            say(terminal, [Line(f"error: {error}", "error")])


class Checked(NamedTuple):
    """One command of a script with its output. ``wrong`` says why it gives the script the exit ``code``."""

    line: int
    prompt: str
    command: str
    output: list[str]
    code: int = 0
    wrong: str = ""


def run_script(session: Session, lines: Iterable[str]) -> Iterator[Checked]:
    """Run commands up to the first bad one. A divergence that no `expect-diverge` names is reported last."""
    seen = dict.fromkeys(session.run.histories if session.opened else ())
    for number, text in commands_of(lines):
        if not text.strip() or text.lstrip().startswith("#"):
            continue
        done = Checked(number, session.prompt, text.strip(), [])
        try:
            done.output.extend(line.text for line in execute(session, text))
        except EOFError:
            break
        except Unexpected as error:
            done = done._replace(code=UNEXPECTED, wrong=str(error))
        except RaftoralError as error:
            yield done._replace(code=BAD_SCRIPT, wrong=str(error))
            return
        yield done
        if session.opened:
            seen[session.run.current] = None
    for history in seen:
        if history.trace.problem and not history.may_diverge:
            wrong = "\n".join(line.text for line in words.ending(history))
            yield Checked(0, "", f"replay of {history.name}", [], DIVERGED, wrong)
