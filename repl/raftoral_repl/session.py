"""One session of the debugger: the open run with its forks, where the user stands, and the moves.

It knows no terminal: commands, the full screen and the debug adapter all drive it. What fails or is interrupted
leaves the session as it was.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, Literal, TypeAlias

from raftoral.errors import CorruptionError, UsageError
from raftoral.ids import RunId
from raftoral.replay.history import RunEnded, RunStarted, is_kind
from raftoral.replay.text import visible
from raftoral_repl.forks import History
from raftoral_repl.opening import is_file
from raftoral_repl.trace import Trace

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.runtime.views import HistoryView
    from raftoral_repl.breakpoints import Breakpoint
    from raftoral_repl.code import Code
    from raftoral_repl.opening import Sources
    from raftoral_repl.trace import Stop

Move: TypeAlias = Literal["step", "next", "event", "finish", "until", "continue"]
RECORDED: Final = "recorded"


@dataclass
class Run:
    """The open run: ``histories`` are the recorded one and its forks. ``attached``: it comes from the cluster."""

    view: HistoryView
    attached: bool
    histories: list[History]
    current: History
    marks: dict[str, tuple[History, int]] = field(default_factory=dict)
    ids: dict[str, str] = field(default_factory=dict)
    """The id that real activities get as that of their run, for each fork that has called one."""

    @property
    def next_name(self) -> str:
        """The name for a new fork."""
        return f"fork{len(self.histories)}"


class Session:
    """``at`` is the stop where the user stands, ``focus`` that of the chosen frame, ``hit`` what ended the last move."""

    def __init__(self, sources: Sources) -> None:
        self.sources = sources
        self.opened: Run | None = None
        self.at = self.focus = 0
        self.hit: list[tuple[int, Breakpoint]] = []
        self.breakpoints: dict[int, Breakpoint] = {}
        self.displays: list[str] = []
        self.typed: list[str] = []
        """The commands that have worked, for `script`."""
        self.unconfirmed = ""
        """The step whose activity `yes` would call."""
        self._numbers = 0

    @property
    def run(self) -> Run:
        """The open run; `UsageError` if there is none."""
        if self.opened is None:
            raise UsageError(
                "no run is open; `open FILE.rhx` or `open RUN` opens one, `runs` lists them"
            )
        return self.opened

    @property
    def trace(self) -> Trace:
        """The trace of the current history."""
        return self.run.current.trace

    @property
    def stop(self) -> Stop:
        """Where the user stands."""
        return self.trace.stops[self.at]

    @property
    def prompt(self) -> str:
        """The run or fork, and how many of its events lie behind."""
        if self.opened is None:
            return "raftoral> "
        name = self.run.current.name if self.run.current.parent else self.run.view.run_id
        return f"{visible(name if len(name) <= 24 else name[:22] + '..')}:{self.stop.position}> "

    # -------------------------------------------------------------- histories
    def open(self, target: str, on: str | None = None, generation: int | None = None) -> None:
        """Open a file or a run: at the cause if it failed, at its end if it waits, else at its first statement."""
        view = self.sources.history(target, generation)
        recorded = _recorded(
            view, self.sources.code(view, on or (target if target.endswith(".rwf") else None))
        )
        self.opened = Run(view, not is_file(target) and generation is None, [recorded], recorded)
        trace = recorded.trace
        self.go(trace.cause or (len(trace.stops) - 1 if trace.waits or trace.problem else 1))

    def switch(self, history: History, at: int) -> None:
        """Stand at a stop of another history, which is kept from now on."""
        if history not in self.run.histories:
            self.run.histories.append(history)
        self.run.current = history
        self.go(min(at, len(history.trace.stops) - 1))

    @property
    def is_live(self) -> bool:
        """Whether the current history may still grow on the cluster."""
        run = self.opened
        return bool(
            run
            and run.attached
            and not run.current.parent
            and not is_kind(run.view.events[-1], RunEnded)
        )

    def news(self) -> HistoryView | None:
        """Return the run's history if the cluster has another one by now."""
        view, cluster = self.run.view, self.sources.cluster
        state, started = cluster.show(view.run_id), self.run.histories[0].trace.events[0]
        assert isinstance(started, RunStarted)
        if state.events == len(view.events) and state.generation == started.generation:
            return None
        new = cluster.history(view.run_id)
        return None if new.sha256 == view.sha256 else new

    def take(self, view: HistoryView) -> None:
        """Go on with what `news` returned; in a new generation, from its start."""
        run, recorded = self.run, self.run.histories[0]
        goes_on = view.events[: len(run.view.events)] == run.view.events
        same_code = view.meaning_hash == run.view.meaning_hash
        new = _recorded(view, recorded.trace.code if same_code else self.sources.code(view))
        run.view, recorded.trace, recorded.times, recorded.clock = (
            view,
            new.trace,
            new.times,
            new.clock,
        )
        if not (goes_on and same_code):
            run.marks = {name: mark for name, mark in run.marks.items() if mark[0] is not recorded}
            if run.current is recorded:
                self.go(1)

    # -------------------------------------------------------------- moves
    def go(self, at: int) -> None:
        """Stand at a stop."""
        self.at = self.focus = at
        self.hit = []

    def move(self, how: Move, direction: int, line: int = 0) -> None:
        """Go forwards (1) or back (-1) until the move is done, a breakpoint is hit, or the history ends."""
        stops, is_goal = self.trace.stops, self._goal(how, direction, line)
        active = {n: each.hits(self.trace) for n, each in self.breakpoints.items() if each.enabled}
        ahead = range(self.at + 1, len(stops)) if direction > 0 else range(self.at - 1, 0, -1)
        at = self.at
        for at in ahead:
            if is_goal(stops[at]) or any(at in hits for hits in active.values()):
                break
        self.go(at)
        self.hit = [(n, self.breakpoints[n]) for n, hits in active.items() if at in hits and ahead]
        for number, each in self.hit:
            if each.once:
                del self.breakpoints[number]

    def _goal(self, how: Move, direction: int, line: int) -> Callable[[Stop], bool]:
        here = self.trace.stops[self.focus]
        outer = {*here.frame.chain()} - {here.frame}

        def is_goal(stop: Stop) -> bool:
            if how in ("event", "continue"):
                return stop.kind == how
            if stop.kind == "event":
                return False
            if how == "step" or stop.frame in outer:
                return True
            if how == "finish" or stop.frame is not here.frame:
                return False
            return how == "next" or (stop.line - (line or here.line + direction)) * direction >= 0

        return is_goal

    def frames(self) -> list[int]:
        """Return where each frame stands: the current one, those around it, then those of other branches."""
        trace = self.trace
        found = {}
        for top in (self.at, *trace.branches(self.at).values()):
            for at in trace.stack(top):
                if trace.stops[at].frame not in found:
                    found[trace.stops[at].frame] = at
        return [*found.values()]

    def add(self, new: Breakpoint) -> int:
        """Add a breakpoint and return its number; `UsageError` if it means nothing here."""
        new.check(self.trace)
        self._numbers += 1
        self.breakpoints[self._numbers] = new
        return self._numbers

    def displayed(self) -> dict[str, str]:
        """Return the values of the expressions that are shown at each stop, if they have one here."""
        found = {}
        for each in self.displays:
            with suppress(UsageError, KeyError):
                found[each] = self.trace.texts(each)[self.trace.stops[self.focus].statement]
        return found


def _recorded(view: HistoryView, code: Code) -> History:
    if (
        not view.events
        or not is_kind(view.events[0], RunStarted)
        or len(view.times) != len(view.events)
    ):
        raise CorruptionError(
            f"the history of {view.run_id} lacks its start or its times; export it again"
        )
    return History(
        RECORDED, Trace(code, RunId(view.run_id), view.events), view.times, view.times[-1]
    )
