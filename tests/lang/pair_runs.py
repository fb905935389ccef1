"""Compiling and running the programs that `tests.lang.pairs` generates."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from raftoral.errors import CallbackOver, UsageError
from raftoral.lang.compile import Source, compile_source
from raftoral.lang.render import render_all
from raftoral.replay.display.describe import describe
from raftoral.replay.history import CallbackOpened, RunStarted
from raftoral.replay.keys import without_decision
from raftoral.testing import Takes, World
from raftoral.testing.crashing import strip_lost_attempts
from tests.lang.pairs import bad

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.lang.compile import WorkflowUnit
    from raftoral.replay.history import Event


def outcome(x: int, *, timed: bool) -> Any:
    """Return what the activity gives: by its argument alone, so that another attempt gives it too."""
    if x % 4 == 3:
        raise bad(x)
    return Takes(f"{x % 4}s", x + 1) if timed else x + 1


def compiled(text: str) -> list[WorkflowUnit]:
    """Compile a text, which must have no mistake."""
    made = compile_source(Source("pair.rwf", text))
    assert not made.has_errors, render_all(made.diagnostics, made.source)
    return list(made.units)


def history(prepared: World, *, crash: int | None = None) -> list[str]:
    """Run to the end and return the history as text; die behind one event.

    With ``crash``, also with 0 for none, the text is without what a crash may change.
    """
    if crash:
        count = 0

        def settled(_run: str, _event: object) -> None:
            nonlocal count
            count += 1
            if count == crash:
                prepared.crash_soon()

        prepared.settled = settled
    answering(prepared)
    prepared.start("w", {"n": 2, "round": 0})
    for at, x in (("1s", 1), ("4s", 2), ("4s", 3)):
        prepared.at(at, partial(send, prepared, x))
        prepared.at(at, partial(ask, prepared, x))
    prepared.run()
    events = [
        e._replace(meaning_hash="") if isinstance(e, RunStarted) else e for e in prepared.events()
    ]
    prepared.close()
    return [describe(event if crash is None else strip_lost_attempts(event)) for event in events]


def send(made: World, x: int) -> None:
    """Send a signal, unless the run is over."""
    if made.status("run") == "running":
        made.signal("run", "s", {"x": x})


def ask(made: World, x: int) -> None:
    """Send a request, unless the run is over."""
    if made.status("run") == "running":
        made.update("run", "u", {"x": x})


def answering(made: World) -> None:
    """Complete callbacks after a second, or when it is too late, by their names."""
    usual = made.settled

    def settled(run: str, event: Event) -> None:
        usual(run, event)
        if isinstance(event, CallbackOpened):
            after = "1s" if without_decision(event.path)[-1] in "02468" else "5s"
            made.at(after, partial(complete, made, event))

    made.settled = settled


def complete(made: World, opened: CallbackOpened) -> None:
    """Complete a callback or decide an approval, unless it is too late."""
    with suppress(UsageError, CallbackOver):
        if opened.approval:
            made.decide(opened.approval, 4)
        else:
            made.complete(opened.token, 4)


def mocks(*, timed: bool) -> dict[str, Callable[[int], Any]]:
    """Return what stands for the activities."""
    return {"a.b": lambda x: outcome(x, timed=timed), "a.undo": lambda x: None}
