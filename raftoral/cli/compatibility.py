"""Whether live runs could go on with other code: their histories are replayed, and equal ones are shown once.

Only histories are read; nothing in the cluster changes.
"""

from __future__ import annotations

import time
from contextlib import suppress
from itertools import groupby
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftoral.cli.options import tell

if TYPE_CHECKING:
    from collections.abc import Hashable, Iterable, Iterator

    from raftoral.client.clients import Client
    from raftoral.runtime.views import CheckView, HistoryView, RunView, Status
    from raftoral.testing.histories import Code

LIVE: Final[tuple[Status, ...]] = ("running", "paused", "parked")
ENDED: Final = 10
PAGE: Final = 200
SAID_ABOVE_S: Final = 5.0
LONGEST_S: Final = 5.0
"""How long code may compute between two steps."""


class Shape(NamedTuple):
    """Live runs that have come to the same step on the same way; ``example`` is the id of one.

    ``misfit`` says where the code leaves that run's history, as lines; empty if it repeats it.
    With ``other_undo`` it repeats it, but would undo a completed step in another way.
    """

    version: int
    example: str
    runs: int
    steps: int
    misfit: list[str]
    other_undo: bool = False
    encrypted: bool = False

    def view(self, kind: str = "live") -> CheckView:
        """Return the result as a view; ``kind`` is live or ended."""
        from raftoral.runtime.views import CheckView

        head = kind, self.version, self.example, self.runs, self.steps
        return CheckView(*head, not self.misfit, "".join(self.misfit[:1]))

    def line(self) -> str:
        """Return what people read: which runs, and where the code leaves their history."""
        return self.view().summary


def all_runs(http: Client, statuses: Iterable[Any], **filters: Any) -> Iterator[RunView]:
    """Yield all runs with one of these statuses; the filters are those of `Client.list`."""
    for status in statuses:
        after = None
        while True:
            page = http.list(status, limit=PAGE, after=after, **filters)
            yield from page
            if len(page) < PAGE:
                break
            after = page.after


def live_histories(
    http: Client, name: str, version: int | None = None, *, sample: bool = False
) -> Iterator[tuple[HistoryView, int]]:
    """Yield the histories of all live runs of a workflow, each with how many runs it stands for.

    That is one, or with ``sample`` all that have equally many events and wait for the same.
    """
    from raftoral.cli import render
    from raftoral.errors import ResultExpired, UnknownRun

    def place(run: RunView) -> tuple[int, int, str]:
        return run.version, run.events, run.waiting_for

    runs = sorted(all_runs(http, LIVE, name=name, version=version), key=place)
    alike = [[*group] for _, group in groupby(runs, place)] if sample else [[run] for run in runs]
    began = time.monotonic()
    for group in render.followed(alike, f"replaying the live runs of {name}", len(alike)):
        try:
            yield http.history(group[0].id), len(group)
        except (ResultExpired, UnknownRun):
            continue  # It has ended and was forgotten meanwhile.
    took = time.monotonic() - began
    if len(alike) < len(runs):
        tell(
            f"only one run of each shape was read: {len(alike):,} of {len(runs):,} live runs of {name}"
        )
    elif took > SAID_ABOVE_S:
        tell(f"{len(runs):,} live runs of {name} were replayed in {took:.0f} s")


def ended_histories(http: Client, name: str) -> Iterator[tuple[HistoryView, int]]:
    """Yield the histories of the last runs of a workflow that have completed or failed, if the caller may read them."""
    from raftoral.errors import CodecFailed, Forbidden, ResultExpired, UnknownRun

    for run in [*http.list("completed", name, ENDED), *http.list("failed", name, ENDED)]:
        with suppress(CodecFailed, Forbidden, ResultExpired, UnknownRun):
            yield http.history(run.id), 1


def shapes(
    histories: Iterable[tuple[HistoryView, int]], code: Code, *, other_undo: bool = False
) -> list[Shape]:
    """Replay histories on ``code``; return what came of them, those that do not fit first.

    Code does not fit either if it would undo a completed step in another way; ``other_undo`` accepts that.
    """
    from raftoral.replay.history import decode
    from raftoral.runtime.execution.watchdog import Watchdog
    from raftoral.testing.histories import misfit, undo_differs

    found: dict[Hashable, Shape] = {}
    watchdog = Watchdog(LONGEST_S)
    watchdog.start()
    try:
        for history, runs in histories:
            wrong = misfit(history, code, watchdog)
            undo = "" if wrong or other_undo else undo_differs(history, code)
            events = map(decode, history.events)
            way = tuple((type(each).__name__, getattr(each, "path", "")) for each in events)
            key = history.version, way, not wrong, undo
            first = Shape(
                history.version,
                history.run_id,
                0,
                len(way),
                [undo] if undo else wrong,
                bool(undo),
                bool(history.stored),
            )
            known = found.get(key, first)
            found[key] = known._replace(runs=known.runs + runs)
    finally:
        watchdog.stop()
    return sorted(found.values(), key=lambda one: (not one.misfit, -one.runs, one.example))
