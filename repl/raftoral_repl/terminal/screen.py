"""The full-screen terminal: panes for source, state, history and output, above a prompt.

It is an ordinary `Terminal` whose keys submit commands. It draws in a separate thread, so that commands run in
the main thread, where Ctrl-C interrupts them and an activity can run its own event loop.

`Pane` is one scrollable list, and `FullScreen` arranges four of them and handles the keys. The functions at the end
build the rows of the panes from the debugger's state, the ``session``:

    trace.stops   the *stops*, the points in the run where the debugger can pause
    at, stop      the index of the current stop, and that stop
    focus         the index of the stop that is displayed; it differs from ``at`` if the user selects a caller's frame
    run           the open run. It has several histories if the user has forked it, and each may have child runs
    run.current   the history that is displayed; ``run.root`` is the top-level history to which that belongs
    is_live       whether the displayed history is that of a run in a cluster, which may get more events
    draft         the source file that the user is editing
"""

from __future__ import annotations

import asyncio
import math
import sys
import threading
from functools import lru_cache, partial
from itertools import groupby
from queue import Empty, SimpleQueue
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Self

from prompt_toolkit.application import Application, get_app
from prompt_toolkit.auto_suggest import AutoSuggestFromHistory
from prompt_toolkit.data_structures import Point
from prompt_toolkit.document import Document
from prompt_toolkit.filters import Condition, has_focus
from prompt_toolkit.formatted_text import fragment_list_width
from prompt_toolkit.key_binding.bindings.auto_suggest import load_auto_suggest_bindings
from prompt_toolkit.key_binding.key_bindings import merge_key_bindings
from prompt_toolkit.layout import (
    CompletionsMenu,
    Dimension,
    DynamicContainer,
    Float,
    FloatContainer,
    FormattedTextControl,
    HSplit,
    Layout,
    UIContent,
    UIControl,
    VSplit,
    Window,
)
from prompt_toolkit.layout.utils import explode_text_fragments
from prompt_toolkit.lexers import DynamicLexer, Lexer
from prompt_toolkit.output import create_output
from prompt_toolkit.widgets import SearchToolbar, TextArea

from raftoral.errors import RaftoralError
from raftoral.replay.display.text import visible
from raftoral.system import platforms
from raftoral_repl import output
from raftoral_repl.breakpoints import parse_line
from raftoral_repl.languages.rwf import read_source
from raftoral_repl.output import Line
from raftoral_repl.terminal.editor import (
    POLL_INTERVAL_S,
    STYLE,
    SessionCompleter,
    enter_binding,
    highlight,
    input_history,
    lexer_of,
)

if TYPE_CHECKING:
    from collections.abc import Callable

    from prompt_toolkit.buffer import Buffer
    from prompt_toolkit.formatted_text import StyleAndTextTuples
    from prompt_toolkit.key_binding import KeyBindings, KeyPressEvent

    from raftoral_repl.history import History, Route
    from raftoral_repl.session import Session
    from raftoral_repl.terminal.capture import Capture

# The command of each function key. Terminals send F17 for Shift-F5, and so on.
KEYS: Final = {
    "f1": "help", "f5": "continue", "f6": "reverse-continue", "f7": "forks", "f10": "next", "f11": "step",
    "f17": "reverse-continue", "f22": "reverse-next", "f23": "reverse-step",
}  # fmt: skip
HINTS: Final = " F1 help  F5 cont  F6 reverse  F7 forks  F9 break  F10 next  F11 step  Tab panes"
NARROW_COLUMNS: Final = 100
"""Below this many columns, the source pane takes the full width."""
_PROGRESS_CELLS: Final = 10


class Rows(NamedTuple):
    """The content of a pane. Only visible rows are rendered, so a long history costs nothing extra.

    ``size`` is the number of rows, ``row`` renders one by index, and ``current`` is the index of the cursor's row.
    """

    size: int = 0
    row: Callable[[int], StyleAndTextTuples] = lambda _at: []
    current: int = 0


class _Position(NamedTuple):
    """A place that the user has visited, to which Alt-Left and Alt-Right return.

    ``history`` is one of the open run's histories. If the user was in a child run, ``route`` leads from there to that
    child. ``stop`` is the index of the stop.
    """

    history: History
    stop: int
    route: Route


class Pane(UIControl):
    """A scrollable list of rows. Its cursor follows the run until the user moves it."""

    def __init__(self, title: str) -> None:
        self.rows = Rows()
        self._title = title
        self.window = Window(
            self,
            wrap_lines=title in ("output", "history"),
            height=Dimension(min=1),
            width=Dimension(min=1),
        )
        self.box = HSplit(
            [
                Window(FormattedTextControl(self._head), height=1, char="─", style="class:faint"),
                self.window,
            ]
        )

    def _head(self) -> StyleAndTextTuples:
        is_focused = get_app().layout.has_focus(self.window)
        return [("", "─"), ("class:bar" if is_focused else "class:title", f" {self._title} ")]

    def is_focusable(self) -> bool:
        return True

    def create_content(self, width: int, height: int) -> UIContent:
        rows = self.rows
        # Keep the cursor in the middle, except near either end.
        self.window.vertical_scroll = max(0, min(rows.current - height // 2, rows.size - height))
        row = (lambda at: _wrap(rows.row(at), width)) if self.window.wrap_lines() else rows.row
        return UIContent(row, rows.size, Point(0, rows.current))

    def scroll(self, by: int) -> None:
        """Move the cursor."""
        self.rows = self.rows._replace(
            current=max(0, min(self.rows.size - 1, self.rows.current + by))
        )

    def find(self, text: str) -> None:
        """Move the cursor to the next row that contains ``text``."""
        size, row, current = self.rows
        order = (*range(current + 1, size), *range(current))
        matches = (at for at in order if text.lower() in _text_of(row(at)).lower())
        self.scroll(next(matches, current) - current)


def _text_of(row: StyleAndTextTuples) -> str:
    """Return a row without its styles."""
    return "".join(text for _style, text, *_ in row)


def _wrap(row: StyleAndTextTuples, width: int) -> StyleAndTextTuples:
    """Pad a row with spaces, so that a window of this width breaks it between words."""
    padded: StyleAndTextTuples = []
    column = 0
    # Split the row into single characters, each a (style, text), and group those into words and runs of spaces.
    characters = explode_text_fragments(row)
    for is_space, group in groupby(characters, lambda each: each[1] == " "):
        word = [*group]
        size = fragment_list_width(word)
        # Drop the spaces at the start of a wrapped line.
        if is_space and padded and not column:
            continue
        # The word does not fit here, but would fit on a line of its own.
        if not is_space and size <= width < column + size:
            padded.append(("", " " * (width - column)))
            column = 0
        padded += word
        column = (column + size) % max(1, width)
    return padded


class FullScreen:
    """A full-screen `Terminal`. It is displayed for the duration of its ``with`` block.

    With a ``capture``, what the application prints appears in the output pane.
    """

    def __init__(self, session: Session, capture: Capture | None = None) -> None:
        self._session, self._capture = session, capture
        self._output_lock = threading.Lock()
        # Work for the main thread: a command line, or an action to call.
        self._submitted: SimpleQueue[str | Callable[[], None]] = SimpleQueue()
        self._output: list[Line] = []
        # The index in `_output` of the latest command.
        self._last_command_at = 0
        # The positions that the user has visited, and the index of the current one among them.
        self._visited: list[_Position] = []
        self._visit = -1
        # The status bar, the prompt, and the error of the last poll of a live run.
        self._bar = self._prompt = self._follow_error = ""
        # The stop that the source pane displays.
        self._shown: object = None
        # Whether a command is running.
        self._busy = False
        self._panes = self._source, self._state, self._events, self._log = tuple(
            map(Pane, ("source", "state", "history", "output"))
        )
        # The pane that `/text` searches.
        self._searched = self._source
        search = SearchToolbar()
        self._input = TextArea(
            prompt=lambda: self._prompt,
            lexer=DynamicLexer(lambda: lexer_of(session)),
            completer=SessionCompleter(session),
            complete_while_typing=False,
            auto_suggest=AutoSuggestFromHistory(),
            history=input_history(),
            accept_handler=self._accept,
            search_field=search,
            dont_extend_height=True,
            # `enter_binding` recognizes the prompt by this name.
            name="DEFAULT_BUFFER",
        )
        self._app: Application[None] = Application(
            Layout(self._layout(search), self._input),
            style=STYLE,
            include_default_pygments_style=False,
            key_bindings=merge_key_bindings([load_auto_suggest_bindings(), self._keys()]),
            full_screen=True,
            min_redraw_interval=0.01,
            terminal_size_polling_interval=0.2,
            output=create_output(capture.terminal) if capture else None,
        )

    def _layout(self, search: SearchToolbar) -> FloatContainer:
        """Arrange the panes. The source is beside the state and the history, or above them in a narrow terminal."""

        def share(weight: int) -> Dimension:
            return Dimension(preferred=1, weight=weight)

        source, state, events, log = (pane.box for pane in self._panes)
        rule = partial(Window, width=1, char="│", style="class:faint")
        # The panes share the space by their weights, except that the output pane is as high as its content needs.
        for box in (source, state, events, log):
            box.width = box.height = share(2)
        log.height = self._output_height
        wide = VSplit([source, rule(), HSplit([state, events], width=share(2))], height=share(5))
        narrow = HSplit([source, VSplit([state, rule(), events], height=share(2))], height=share(4))
        rows = [
            Window(FormattedTextControl(lambda: self._bar), height=1, style="class:bar"),
            DynamicContainer(
                lambda: narrow if get_app().output.get_size().columns < NARROW_COLUMNS else wide
            ),
            log,
            self._input.window,
            search.container,
            Window(FormattedTextControl(HINTS), height=1, style="class:faint"),
        ]
        return FloatContainer(
            HSplit(rows), [Float(CompletionsMenu(max_height=10), xcursor=True, ycursor=True)]
        )

    def _output_height(self) -> Dimension:
        """Return the height of the output pane. It grows to show all that the latest command has printed."""
        rows, columns = get_app().output.get_size()
        # More lines than the terminal has rows could not be shown anyway.
        latest = self._output[self._last_command_at :][-rows:]
        widths = (fragment_list_width(_wrap([("", each.text)], columns)) for each in latest)
        # The title takes one row. A long line takes several, and an empty line takes one too.
        needed = 1 + sum(math.ceil(width / max(1, columns)) or 1 for width in widths)
        # The pane takes at least a quarter of the screen.
        height = max(2, needed, rows // 4)
        return Dimension(min=2, preferred=height, max=height)

    def __enter__(self) -> Self:
        running = threading.Event()

        async def poll_output() -> None:
            # An activity may print for a long time, while the main thread waits for it.
            while True:
                await asyncio.sleep(POLL_INTERVAL_S)
                self._add_output()

        def start() -> None:
            self._app.create_background_task(poll_output())
            running.set()

        def draw() -> None:
            try:
                self._app.run(pre_run=start, handle_sigint=False)
            except EOFError:
                pass  # The terminal was closed.
            finally:
                # If the screen has failed to start or has ended, the main thread must not wait forever.
                running.set()
                self._submitted.put("quit")

        self._thread = threading.Thread(target=draw, name="raftoral-screen", daemon=True)
        self._thread.start()
        running.wait()
        return self

    def __exit__(self, *_: object) -> None:
        if self._app.loop is not None:
            self._app.loop.call_soon_threadsafe(self._app.exit)
        self._thread.join()

    # -------------------------------------------------------------- the main thread
    def read(self) -> str:
        """Block until a command is submitted, and return it.

        While waiting, poll a live run once a second, and return `reload` if the draft is saved.
        """
        self._busy = False
        self._refresh()
        idle_polls = 0
        while True:
            try:
                submitted = self._submitted.get(timeout=POLL_INTERVAL_S)
            except Empty:
                idle_polls += 1
                polls_per_second = round(1 / POLL_INTERVAL_S)
                if idle_polls % polls_per_second == 0:
                    self._follow()
                if not self._session.has_changed:
                    continue
                submitted = "reload"
            if isinstance(submitted, str):
                self._last_command_at = len(self._output)
                self.write(Line(visible(self._prompt + submitted), "faint"))
                self._busy = True
                return submitted
            # It is an action that a key has queued, so that it runs in this thread. It counts as no command.
            submitted()
            self._refresh()

    def write(self, line: Line) -> None:
        # So that what the application has printed appears before this line.
        for stream in (sys.stdout, sys.stderr):
            stream.flush()
        self._add_output(line)

    def show_busy(self, line: Line) -> None:
        self._prompt = f"{line.text}> "
        self._app.invalidate()

    def _add_output(self, *lines: Line) -> None:
        """Add what the application has printed to the output pane, and then ``lines``. Both threads call this."""
        with self._output_lock:
            printed = self._capture.output.read() if self._capture else ""
            if printed:
                lines = (*output.sanitize_lines([printed.removesuffix("\n")]), *lines)
            if not lines:
                return
            self._output += lines
            size = len(self._output)
            # The cursor goes to the last line, so that the pane shows the newest output.
            self._log.rows = Rows(
                size, lambda at: highlight(self._session, self._output[at]), size - 1
            )
        self._app.invalidate()

    def _follow(self) -> None:
        """Load the new events of a live run. If the user is at the end of the run, move to the new end."""
        session = self._session
        try:
            if session.is_live and (view := session.fetch_update()) is not None:
                at_end = session.stop.kind == "end"
                session.apply_update(view)
                if at_end:
                    session.go(len(session.trace.stops) - 1)
                self._refresh()
            self._follow_error = ""
        except RaftoralError as error:
            # Report an outage once, and not every second.
            if not self._follow_error:
                self._follow_error = visible(f"{error}; showing the history as it was last fetched")
                self.write(Line(self._follow_error, "error"))

    def _navigate(self, by: int) -> None:
        """Go back or forward in the list of visited positions."""
        target = self._visit + by
        if not 0 <= target < len(self._visited):
            return
        # The history of that position is gone if the user has opened another run since.
        if self._visited[target].history in self._session.run.histories:
            self._visit = target
            self._session.switch(*self._visited[target])

    def _refresh(self) -> None:
        """Rebuild the status bar and panes from the session, and add the position to the visited list."""
        session = self._session
        self._prompt = session.prompt
        if session.opened is not None:
            self._note_visit(_Position(session.run.root, session.at, session.run.route))
            self._bar = _status_bar(session)
            self._events.rows = _event_rows(session.run.current, session.stop.position)
            source, shown = _source_rows(session), session.trace.stops[session.focus]
            # If the same stop is still displayed, as after setting a breakpoint, do not move the cursor.
            if shown is self._shown:
                source = source._replace(current=self._source.rows.current)
            self._source.rows, self._state.rows, self._shown = source, _state_rows(session), shown
        elif (draft := session.sources.draft) is not None:
            self._bar = visible(f" {draft.path}  {'has errors' if draft.problem else 'no run yet'}")
            self._source.rows = _draft_rows(session)
            self._state.rows, self._events.rows = Rows(), Rows()
        self._app.invalidate()

    def _note_visit(self, position: _Position) -> None:
        """Make ``position`` the current one. As in a browser, a new position discards those ahead of it."""
        # The slice has the current position, and is empty before the first visit.
        if self._visited[self._visit : self._visit + 1] != [position]:
            self._visit += 1
            self._visited[self._visit :] = [position]

    def _toggle_breakpoint(self, line: int) -> None:
        """Submit the command that sets or removes a breakpoint at a line of the displayed file."""
        if self._session.opened is not None:
            file = self._session.trace.stops[self._session.focus].file
            place = line if file == self._session.trace.code.file else f"{file}:{line}"
            number = _breakpoints_by_line(self._session).get(line)
            self._submitted.put(f"delete {number}" if number else f"break {place}")

    # -------------------------------------------------------------- the drawing thread
    def _accept(self, buffer: Buffer) -> bool:
        """Handle Enter at the prompt: search a pane for ``/text``, or else submit the command."""
        if buffer.text.startswith("/"):
            self._searched.find(buffer.text[1:])
            self._app.layout.focus(self._searched.window)
        else:
            self._submitted.put(buffer.text)
        # prompt-toolkit then clears the input.
        return False

    def _pane(self) -> Pane:
        """Return the focused pane, or the output pane if the prompt has the focus."""
        return next(
            (each for each in self._panes if self._app.layout.has_focus(each.window)), self._log
        )

    def _start_input(self, text: str) -> None:
        """Focus the prompt and fill it with ``text``. A search will apply to the pane that had the focus."""
        self._searched = self._pane()
        self._app.layout.focus(self._input)
        self._input.document = Document(text)

    def _interrupt(self) -> None:
        """Handle Ctrl-C: clear the prompt, and interrupt the main thread if a command is running."""
        self._start_input("")
        if self._busy:
            platforms.interrupt()

    def _go_to_cursor(self) -> None:
        """Go to the line or event under the cursor."""
        pane = self._pane()
        if pane is self._events:
            self._submitted.put(f"goto {pane.rows.current}")
        elif pane is self._source and self._session.opened:
            self._submitted.put(
                f"goto {self._session.trace.stops[self._session.focus].file}:{pane.rows.current + 1}"
            )

    def _keys(self) -> KeyBindings:
        keys, put = enter_binding(), self._submitted.put
        # A pane has no text buffer, unlike the prompt.
        in_pane = Condition(lambda: self._app.layout.current_buffer is None)
        empty = has_focus(self._input) & Condition(lambda: not self._input.text)

        def bind(names: str, action: Callable[[], object], when: Any = True) -> None:
            """Bind each space-separated key in ``names``. A comma joins the keys of a sequence."""

            def pressed(_event: KeyPressEvent) -> None:
                action()

            for name in names.split():
                keys.add(*name.split(","), filter=when)(pressed)

        for key, command in KEYS.items():
            bind(key, partial(put, command))
        bind("f9", lambda: put(lambda: self._toggle_breakpoint(self._source.rows.current + 1)))
        bind("escape,left", lambda: put(partial(self._navigate, -1)))
        bind("escape,right", lambda: put(partial(self._navigate, 1)))
        bind("c-c", self._interrupt, in_pane | has_focus(self._input))
        bind("c-d", partial(put, "quit"), in_pane | empty)
        bind("c-g", partial(self._start_input, "goto "), in_pane | empty)
        bind("tab", lambda: self._app.layout.focus_next(), in_pane | empty)
        bind("pageup", lambda: self._pane().scroll(-6))
        bind("pagedown", lambda: self._pane().scroll(6))
        bind("up k", lambda: self._pane().scroll(-1), in_pane)
        bind("down j", lambda: self._pane().scroll(1), in_pane)
        bind("enter", self._go_to_cursor, in_pane)
        bind(": escape", partial(self._start_input, ""), in_pane)
        bind("/", partial(self._start_input, "/"), in_pane)
        return keys


def _status_bar(session: Session) -> str:
    """Return the top line: the progress through the history, the run, its code, its state and the time."""
    history, here = session.run.current, session.stop.position
    code = history.trace.code.definition
    # `times` has one timestamp for each event. `here` is the number of events before the current stop.
    total = len(history.times)
    filled = _PROGRESS_CELLS * here // total
    return visible(
        f" {'■' * filled}{'□' * (_PROGRESS_CELLS - filled)} {here}/{total}  "
        f"{'local' if session.run.root.is_local else history.trace.run_id}  {code.name}@{code.version}  "
        f"{_state_label(session)}  {output.format_timestamp(history.times[max(0, here - 1)])}"
    )


def _event_rows(history: History, here: int) -> Rows:
    """Return the history pane's rows. The event at ``here`` is marked as the next, and later ones are faint."""

    def row(at: int) -> StyleAndTextTuples:
        if at == here:
            style = "class:place"
        elif at > here:
            style = "class:faint"
        else:
            style = ""
        return [(style, f"{'▶' if at == here else ' '}{output.format_event(history, at)}")]

    total = len(history.times)
    return Rows(total, row, min(here, total - 1))


def _state_label(session: Session) -> str:
    """Return the name of the current history, or "live"; and whether the run is held, parked or paused.

    A *held* run waits for an operator's decision on a failed step, and a *parked* one for the fix of a bug.
    """
    run = session.run
    # The current history and those of its descendants, if they have not ended.
    tree = [each for _, each in run.current.tree() if not each.has_ended]
    labels = [] if session.is_live else [run.root.name]
    # For a live run, the cluster's record of it (`run.state`) may also say that it is held.
    if any(each.is_held for each in tree) or (session.is_live and run.state and run.state.held):
        labels.append("held")
    elif any(each.is_parked for each in tree):
        labels.append("parked")
    elif run.current.newest.controls.is_paused:
        labels.append("paused")
    return " ".join(labels) or "live"


def _breakpoints_by_line(session: Session) -> dict[int, int]:
    """Return the numbers of the breakpoints in the displayed file, by line."""
    file = session.trace.stops[session.focus].file
    numbers = {}
    for number, each in session.breakpoints.items():
        if each.kind == "break" and (place := parse_line(each.what)):
            # The user has typed "app.py:12", or just "12" for a line of the workflow's own file.
            typed_file, line = place
            if file.endswith(typed_file or session.trace.code.file):
                numbers[line] = number
    return numbers


def _source_rows(session: Session) -> Rows:
    """Return the source pane's rows, with markers for breakpoints and each frame's current line."""
    stops = session.trace.stops
    stop, breakpoints = stops[session.focus], _breakpoints_by_line(session)
    lines = session.trace.code.lines(stop.file)
    highlight_line = _highlight_file(lexer_of(session), "\n".join(lines))
    # ▶ marks the current line of the displayed frame, and ▷ that of each other frame in this file.
    marks = {stops[at].line: "▷" for at in session.frames() if stops[at].file == stop.file}
    marks[stop.line] = "▶"

    def row(at: int) -> StyleAndTextTuples:
        is_here = at + 1 == stop.line
        weight = "bold" if is_here else ""
        return [
            ("class:error", "●" if at + 1 in breakpoints else " "),
            ("class:bar" if is_here else "class:faint", f"{at + 1:>3} {marks.get(at + 1, ' ')}"),
            *((f"{style} {weight}", text) for style, text, *_ in highlight_line(at)),
        ]

    return Rows(len(lines), row, max(0, min(stop.line, len(lines)) - 1))


def _draft_rows(session: Session) -> Rows:
    """Return the rows of the draft, for when no run is open."""
    try:
        text = read_source(session.draft.path).text
    except RaftoralError:
        return Rows()
    highlight_line = _highlight_file(lexer_of(session), text)
    return Rows(
        text.count("\n") + 1, lambda at: [("class:faint", f" {at + 1:>3}  "), *highlight_line(at)]
    )


@lru_cache(8)
def _highlight_file(lexer: Lexer, text: str) -> Callable[[int], StyleAndTextTuples]:
    return lexer.lex_document(Document(visible(text.expandtabs(4), keep="\n")))


def _state_rows(session: Session) -> Rows:
    """Return the state pane's rows: the frame and its variables, with changed values starred."""
    stops = session.trace.stops
    stop = stops[session.focus]
    # A stop at an event has no variables of its own, and shows those of a statement's stop, whose index is
    # `stop.statement`. To find what has changed, compare with the stop before that one.
    before = stops[max(0, stop.statement - 1)].variables
    lines = [Line(f" in {stop.frame.name}", "place")]
    if stop.error:
        lines.append(Line(f" raises {stop.error}", "error"))
    # *Displays* are expressions that the user has asked to see at each stop. They are never starred.
    for name, text in {**stop.variables, **session.evaluate_displays()}.items():
        is_new = name in stop.variables and before.get(name) != text
        lines.append(Line(f"{'*' if is_new else ' '}{name} = {text}", "changed" if is_new else ""))
    shown = [*output.sanitize_lines(lines)]
    return Rows(len(shown), lambda at: highlight(session, shown[at]))
