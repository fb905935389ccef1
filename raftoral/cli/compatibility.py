"""Check whether runs are compatible with new code by replaying their histories on it.

Runs with the same sequence of steps and the same outcome are reported together. The cluster is not modified.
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
"""How long workflow code may compute between two steps before the watchdog interrupts it."""


class Shape(NamedTuple):
    """Runs of one version whose histories have the same sequence of steps, and their replay result.

    ``example`` is the id of one of the runs. ``misfit`` describes, as lines, where the code diverges from that
    run's history; it is empty if the code is compatible. ``other_undo`` means that the history replays, but the
    code would compensate a completed step differently.
    """

    version: int
    example: str
    runs: int
    steps: int
    misfit: list[str]
    other_undo: bool = False
    encrypted: bool = False

    def view(self, kind: str = "live") -> CheckView:
        """Return the result as a view. ``kind`` is "live" or "ended"."""
        from raftoral.runtime.views import CheckView

        head = kind, self.version, self.example, self.runs, self.steps
        return CheckView(*head, not self.misfit, "".join(self.misfit[:1]))

    def line(self) -> str:
        """Return a one-line summary of the runs, and of where the code diverges from their history."""
        return self.view().summary


def all_runs(http: Client, statuses: Iterable[Any], **filters: Any) -> Iterator[RunView]:
    """Yield all runs that have one of ``statuses``. ``filters`` are passed to `Client.list`."""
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
    """Yield (history, number of runs it represents) for the live runs of a workflow.

    The number is 1 unless ``sample`` is set. Then one history represents all runs that have the same version,
    event count and ``waiting_for``.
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
            continue  # The run has finished and been deleted since it was listed.
    took = time.monotonic() - began
    if len(alike) < len(runs):
        tell(
            f"only one run of each shape was read: {len(alike):,} of {len(runs):,} live runs of {name}"
        )
    elif took > SAID_ABOVE_S:
        tell(f"{len(runs):,} live runs of {name} were replayed in {took:.0f} s")


def ended_histories(http: Client, name: str) -> Iterator[tuple[HistoryView, int]]:
    """Yield the histories of a workflow's latest completed and failed runs, skipping unreadable ones."""
    from raftoral.errors import CodecFailed, Forbidden, ResultExpired, UnknownRun

    for run in [*http.list("completed", name, ENDED), *http.list("failed", name, ENDED)]:
        with suppress(CodecFailed, Forbidden, ResultExpired, UnknownRun):
            yield http.history(run.id), 1


def shapes(
    histories: Iterable[tuple[HistoryView, int]], code: Code, *, other_undo: bool = False
) -> list[Shape]:
    """Replay histories on ``code`` and return the results grouped by shape, incompatible shapes first.

    Code that would compensate a completed step differently counts as incompatible, unless ``other_undo`` is set.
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
