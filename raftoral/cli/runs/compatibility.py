"""Check whether runs are compatible with new code by replaying their histories on it.

Before a deploy, 5,000 live orders are replayed on the new code, and a line for each would be unreadable. So runs with
the same sequence of steps and the same outcome are reported together, as one *shape*. The cluster is not modified.

`live_histories` fetches the histories, `replay_by_shape` checks them, and `one_of_each_shape` picks a few to save as
files. Besides a *divergence*, where the code takes other steps than the history, the check looks for three things:

- The code would undo (*compensate*) a completed step differently.
- The run has a signal that it has not read yet, and the code changes that signal's type.
- The run waits for a timer. That is compatible, but the timer keeps its old end (`TIMERS_NOTE`).
"""

from __future__ import annotations

import time
from contextlib import suppress
from functools import lru_cache
from itertools import groupby
from typing import TYPE_CHECKING, Any, Final, NamedTuple, cast

from raftoral.cli.shared.options import print_error

if TYPE_CHECKING:
    from collections.abc import Hashable, Iterable, Iterator, Sequence

    from raftoral.client.clients import Client
    from raftoral.interface.views import CheckView, HistoryView, RunView, Status
    from raftoral.replay.history import Event
    from raftoral.testing.histories import Code

LIVE_STATUSES: Final[tuple[Status, ...]] = ("running", "paused", "parked")
REPORT_AFTER_S: Final = 5.0
"""A replay of the live runs that takes longer than this reports its duration."""
WATCHDOG_TIMEOUT_S: Final = 5.0
"""How long workflow code may compute between two steps before the watchdog interrupts it."""
TIMERS_NOTE: Final = (
    "sleeps and timeouts that have started keep their end, even if the new code gives another"
)


class Sample(NamedTuple):
    """A history that represents a number of ``runs``. ``run`` is the view of its run, if that is live."""

    history: HistoryView
    runs: int = 1
    run: RunView | None = None


class Shape(NamedTuple):
    """Runs of one version whose histories have the same sequence of steps, and their replay result.

    ``example`` is the id of one of the runs. ``divergence`` describes, as lines, where the code diverges from that
    run's history; it is empty if the code is compatible. ``changes_compensation`` means that the history
    replays, but the code would compensate a completed step differently; ``divergence`` is empty if that is
    allowed. ``has_timer`` means that the runs wait for a timer that has started. ``crashes`` means that the
    code raises an exception, rather than taking other steps.
    """

    version: int
    example: str
    runs: int
    steps: int
    divergence: list[str]
    changes_compensation: bool = False
    has_timer: bool = False
    crashes: bool = False

    def view(self) -> CheckView:
        """Return the result as a view."""
        from raftoral.interface.views import CheckView

        return CheckView(
            kind="live",
            version=self.version,
            example=self.example,
            runs=self.runs,
            events=self.steps,
            fits=not self.divergence,
            misfit="".join(self.divergence[:1]),
        )

    def line(self) -> str:
        """Return a one-line summary of the runs, and of where the code diverges from their history."""
        if not self.divergence:
            return compatible_line([self])
        noun = "event" if self.steps == 1 else "events"
        detail = f"{self.example}, {self.steps} {noun}"
        crash = "the code CRASHES: " if self.crashes else ""
        return f"{_subject(self.runs, [self.version], detail)} incompatible: {crash}{self.divergence[0]}"


def compatible_line(compatible: Sequence[Shape]) -> str:
    """Return one line that summarizes all ``compatible`` shapes, of which there must be at least one."""
    runs = sum(shape.runs for shape in compatible)
    versions = sorted({shape.version for shape in compatible})
    return f"{_subject(runs, versions, compatible[0].example)} compatible"


def _subject(runs: int, versions: Sequence[int], example: str) -> str:
    """Return the start of a sentence about runs: ``2 runs of version 1 (such as o-2) are``."""
    noun = "versions" if len(versions) > 1 else "version"
    of = f"{noun} {', '.join(map(str, versions))}"
    if runs == 1:
        return f"1 run of {of} ({example}) is"
    return f"{runs:,} runs of {of} (such as {example}) are"


def live_histories(
    http: Client, name: str, version: int | None = None, *, sample: bool = False
) -> Iterator[Sample]:
    """Yield the histories of the live runs of a workflow.

    Each represents one run unless ``sample`` is set. Then one history represents all runs that have the same version,
    event count and ``waiting_for``.
    """
    from raftoral.cli.shared import render
    from raftoral.client.paging import iter_runs
    from raftoral.errors import ResultExpired, UnknownRun

    def position(run: RunView) -> tuple[int, int, str]:
        return run.version, run.events, run.waiting_for

    runs = sorted(iter_runs(http, LIVE_STATUSES, name=name, version=version), key=position)
    batches = (
        [[*group] for _, group in groupby(runs, position)] if sample else [[run] for run in runs]
    )
    started = time.monotonic()
    for group in render.with_progress(batches, f"replaying the live runs of {name}", len(batches)):
        try:
            yield Sample(http.history(group[0].id), len(group), group[0])
        except ResultExpired, UnknownRun:
            continue  # The run has finished and been deleted since it was listed.
    elapsed = time.monotonic() - started
    if len(batches) < len(runs):
        print_error(
            f"sampled {len(batches):,} of {len(runs):,} live runs of {name}, one for each point that runs have reached"
        )
    elif elapsed > REPORT_AFTER_S:
        print_error(f"{len(runs):,} live runs of {name} were replayed in {elapsed:.0f} s")


def one_of_each_shape(samples: Iterable[Sample]) -> Iterator[HistoryView]:
    """Yield one history for each group of runs that have the same version, took the same steps and await the same."""
    from raftoral.codec import unpack
    from raftoral.replay.history import ActivityEnded, ChildRequested, decode

    seen: set[Hashable] = set()
    for history, _, run in samples:
        events = [*map(decode, history.events)]
        # `waiting_for` describes the wait in words. Cut off what differs from run to run: the arguments of an activity,
        # after " = ", and the id of a child or of another run, after " run ".
        waiting_for = run.waiting_for.partition(" = ")[0].partition(" run ")[0] if run else ""
        calls: list[Hashable] = []
        for event in events:
            if isinstance(event, ActivityEnded):
                # The packed call starts with the activity, and its arguments follow.
                activity = cast("list[Any]", unpack(event.call))[0]
                calls.append((str(activity), event.ok))
            elif isinstance(event, ChildRequested):
                calls.append(event.name)
        key = history.version, _steps_of(events), tuple(calls), waiting_for
        if key not in seen:
            seen.add(key)
            yield history


def _steps_of(events: Iterable[Event]) -> tuple[tuple[str, str], ...]:
    """Return the kind and the path of each event."""
    return tuple((type(each).__name__, getattr(each, "path", "")) for each in events)


def has_pending_timer(events: Iterable[Event]) -> bool:
    """Return whether a history has a sleep or a time limit that has started and not ended."""
    from raftoral.replay import history

    pending: set[str] = set()
    for event in events:
        match event:
            # A callback waits for an outside caller's answer. It has a `due` time only if it has a time limit.
            case history.TimerStarted(path, due) | history.CallbackOpened(path, _, due) if due:
                pending.add(path)
            case (
                history.TimerFired(path)
                | history.SignalReceived(path)
                | history.ActivityEnded(path)
                | history.CallbackEnded(path)
            ):
                pending.discard(path)
            # The end of parallel branches also ends the timers inside them, whose paths start with the group's.
            case history.BranchesClosed(path):
                pending = {
                    each for each in pending if not each.startswith((f"{path}/", f"{path}["))
                }
            case _:
                pass
    return bool(pending)


def _changed_unread_signal(http: Client, history: HistoryView, code: Code) -> str:
    """Describe an unread signal of a `.rwf` run whose type ``code`` changes, or return "".

    `.rwf` is our workflow language. This command does not see the signal's payload, so it can only warn. A migration
    runs on a node, which does, and may still accept the run.
    """
    from raftoral.errors import ResultExpired, UnknownRun
    from raftoral.registry.definition import Definition

    if history.kind != "rwf" or not (isinstance(code, Definition) and code.kind == "rwf"):
        return ""
    for name in _changed_signals(history.ir, code.ir):
        with suppress(ResultExpired, UnknownRun):
            # `unread` has texts such as "signal approve (ID)".
            if any(
                each.startswith(f"signal {name} (") for each in http.show(history.run_id).unread
            ):
                return f"its unread signal `{name}` may be unreadable, because the new code changes its type"
    return ""


@lru_cache(maxsize=16)
def _changed_signals(old: bytes, new: bytes) -> list[str]:
    """Return the signals whose types differ between two compiled workflows, and that the new one still has."""
    from raftoral.lang.compile import declares_mail
    from raftoral.lang.differences import changed_messages
    from raftoral.lang.verify import decode

    changed = changed_messages(decode(old), decode(new))
    return [name for noun, name in changed if noun == "signal" and declares_mail(new, noun, name)]


def replay_by_shape(
    histories: Iterable[Sample], code: Code, *, other_undo: bool = False, http: Client | None = None
) -> list[Shape]:
    """Replay histories on ``code`` and return the results grouped by shape, incompatible shapes first.

    Code that would compensate a completed step differently counts as incompatible, unless ``other_undo`` is set.
    With ``http``, so does code that changes the type of a live run's unread signal, and the warnings for
    compatible runs are printed.
    """
    from raftoral.cli.shared.options import print_error
    from raftoral.replay.checking.compatibility import FITS
    from raftoral.replay.history import decode
    from raftoral.runtime.execution.replays.watchdog import Watchdog
    from raftoral.testing.histories import check_history, render_verdict

    by_key: dict[Hashable, Shape] = {}
    watchdog = Watchdog(WATCHDOG_TIMEOUT_S)
    watchdog.start()
    try:
        for history, runs, run in histories:
            verdict = check_history(history, code, run, watchdog)
            # `is_compensation` means that the obstacle is a compensation that has changed or cannot be compared.
            # `render_verdict` describes the obstacle, and returns no lines if there is none.
            divergence = [] if verdict.is_compensation and other_undo else render_verdict(verdict)
            if http and not divergence and (unread := _changed_unread_signal(http, history, code)):
                # The signal is the only obstacle. `FITS` is the verdict that has no reason or flags of its own.
                divergence, verdict = [unread], FITS
            if http is not None and run is not None and not divergence:
                for warning in verdict.warnings:
                    print_error(f"warning: if run {run.id} moves to the new code: {warning}")
            events = [*map(decode, history.events)]
            steps = _steps_of(events)
            # A `position` is where the replay has diverged. The reason may then name the run, so it is left out of the
            # key, or each run would get a shape of its own.
            problem = "" if verdict.position else verdict.reason
            key = history.version, steps, not divergence, problem, verdict.crashes
            # The first history with this key is the shape's example. Later ones only add to its count.
            first = Shape(
                version=history.version,
                example=history.run_id,
                runs=0,
                steps=len(steps),
                divergence=divergence,
                changes_compensation=verdict.is_compensation,
                has_timer=has_pending_timer(events),
                crashes=verdict.crashes,
            )
            shape = by_key.get(key, first)
            by_key[key] = shape._replace(runs=shape.runs + runs)
    finally:
        watchdog.stop()
    return sorted(by_key.values(), key=lambda one: (not one.divergence, -one.runs, one.example))
