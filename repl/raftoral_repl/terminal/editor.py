"""The line-mode terminal, and the parts it shares with the full screen: colours, completion, input history.

The debugger steps through a recorded run, either at a prompt like that of pdb (*line mode*) or on a full screen. A
`Session` holds its state. The *draft* is the source file that the user is editing; it is reloaded when saved.
"""

from __future__ import annotations

import asyncio
import os
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Final

from prompt_toolkit import PromptSession, print_formatted_text
from prompt_toolkit.auto_suggest import AutoSuggestFromHistory
from prompt_toolkit.completion import Completer, Completion
from prompt_toolkit.document import Document
from prompt_toolkit.filters import has_focus
from prompt_toolkit.formatted_text import FormattedText
from prompt_toolkit.history import FileHistory, History, InMemoryHistory
from prompt_toolkit.key_binding import KeyBindings
from prompt_toolkit.lexers import DynamicLexer, Lexer, PygmentsLexer
from prompt_toolkit.styles import Style

from raftoral.lang.lexer import RwfLexer
from raftoral.replay.display.text import visible
from raftoral_repl.suggest import is_complete, suggest

if TYPE_CHECKING:
    from collections.abc import Iterator

    from prompt_toolkit.completion import CompleteEvent
    from prompt_toolkit.formatted_text import StyleAndTextTuples
    from prompt_toolkit.key_binding import KeyPressEvent

    from raftoral_repl.output import Line
    from raftoral_repl.session import Session

POLL_INTERVAL_S: Final = 0.1
"""Interval at which a prompt polls the draft for changes."""

# Use only the 16 ANSI colours, so that light and dark themes both work. Colour is never the only cue.
STYLE: Final = Style.from_dict(
    {
        "place": "bold", "note": "ansiyellow", "changed": "ansigreen", "error": "ansired", "faint": "ansibrightblack",
        "bar": "reverse", "title": "ansiblue bold", "pygments.keyword": "ansimagenta",
        "pygments.literal.string": "ansigreen", "pygments.literal.number": "ansicyan",
        "pygments.comment": "ansibrightblack", "pygments.name.class": "ansiyellow",
    }
)  # fmt: skip


def lexer_of(session: Session) -> Lexer:
    """Return the syntax highlighter for the language of the open run or draft."""
    if session.opened is None:
        draft = session.sources.draft
        return _lexer(draft is not None and draft.path.endswith(".py"))
    return _lexer(session.trace.code.definition.kind == "python")


@cache
def _lexer(is_python: bool) -> Lexer:
    # Only the suffix of this name matters.
    return PygmentsLexer.from_filename("a.py") if is_python else PygmentsLexer(RwfLexer)


def highlight(session: Session, line: Line) -> StyleAndTextTuples:
    """Return a line of output with its colours."""
    if line.style == "source":
        # `lex_document` returns a function from a line's number to its coloured parts.
        return lexer_of(session).lex_document(Document(line.text))(0)
    return [(f"class:{line.style}", line.text)]


class SessionCompleter(Completer):
    """Adapts `suggest` to prompt-toolkit."""

    def __init__(self, session: Session) -> None:
        self._session = session

    def get_completions(
        self, document: Document, complete_event: CompleteEvent
    ) -> Iterator[Completion]:
        for suggestion in suggest(self._session, document.text_before_cursor):
            yield Completion(
                suggestion.text,
                -suggestion.replaces,
                display_meta=visible(suggestion.description[:60]),
            )


def enter_binding() -> KeyBindings:
    """Return the binding for Enter: submit complete input, otherwise insert a newline."""
    keys = KeyBindings()

    @keys.add("enter", filter=has_focus("DEFAULT_BUFFER"))
    def enter(event: KeyPressEvent) -> None:
        if is_complete(event.current_buffer.text):
            event.current_buffer.validate_and_handle()
        else:
            event.current_buffer.newline()

    return keys


def input_history() -> History:
    """Return the persistent input history, or an in-memory one if its file cannot be created."""
    base = os.environ.get("XDG_STATE_HOME")
    try:
        folder = (Path(base) if base else Path.home() / ".local" / "state") / "raftoral"
        folder.mkdir(parents=True, exist_ok=True)
        path = folder / "repl_history"
        # Typed commands may contain the values of runs, so only the user may read the file.
        path.touch(mode=0o600)
    except OSError, RuntimeError:
        # `Path.home` raises `RuntimeError` if there is no home folder.
        return InMemoryHistory()
    return FileHistory(path)


class LineMode:
    """A pdb-style `Terminal` with scrolling output."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._partial_input = Document()
        self._prompt: PromptSession[str] = PromptSession(
            history=input_history(),
            completer=SessionCompleter(session),
            auto_suggest=AutoSuggestFromHistory(),
            complete_while_typing=False,
            lexer=DynamicLexer(lambda: lexer_of(session)),
            key_bindings=enter_binding(),
            multiline=True,
            style=STYLE,
            include_default_pygments_style=False,
        )

    def read(self) -> str:
        partial_input, self._partial_input = self._partial_input, Document()
        return self._prompt.prompt(
            self._session.prompt, default=partial_input, pre_run=self._start_watch
        )

    def _start_watch(self) -> None:
        self._prompt.app.create_background_task(self._watch())

    async def _watch(self) -> None:
        """Submit `reload` when the draft is saved. The next prompt restores any partial input."""
        while not self._session.has_changed:  # noqa: ASYNC110 - no event to await
            await asyncio.sleep(POLL_INTERVAL_S)
        # The user may have pressed Enter in the meantime.
        if not self._prompt.app.is_done:
            buffer = self._prompt.default_buffer
            self._partial_input, buffer.document = buffer.document, Document("reload")
            self._prompt.app.exit(result="reload")

    def write(self, line: Line) -> None:
        text = FormattedText(highlight(self._session, line))
        print_formatted_text(text, style=STYLE, include_default_pygments_style=False)

    def show_busy(self, line: Line) -> None:
        self.write(line)
