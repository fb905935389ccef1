"""Forks a history: truncates it, applies a change, and continues the run in memory.

Timers, retries, signals and updates follow the rules of a real owner (`raftoral.owner.decisions`). A recorded
result is reused, in its original order and at its original time, if the code makes the same request. Any other
step stays pending until the user supplies a result. Children run on the same clock. A new run is a fork of a
history with one event.

This module never modifies an existing history and never contacts a cluster.
"""

from __future__ import annotations

from bisect import bisect_right
from dataclasses import replace
from random import Random
from typing import TYPE_CHECKING

from raftoral.errors import UsageError
from raftoral.owner.decisions import Later
from raftoral.replay import history as h
from raftoral.replay.waits import ComputeWait, TimerWait
from raftoral_repl.fork_run import Common, ForkRun
from raftoral_repl.trace import path_of

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.replay.waits import Wait
    from raftoral_repl.fork_run import Known
    from raftoral_repl.history import History, Route


class Forking:
    """Builds a fork of the tree ``base``, from the time when the run at ``route`` had ``cut`` events.

    The attribute ``run`` is that run.
    """

    def __init__(self, base: History, cut: int, route: Route = ()) -> None:
        self._base, target = base, base.at(route)
        is_end = cut == len(target.times)
        clock = base.clock if is_end else target.times[cut - 1]
        turn = max((each.turns or [len(each.times)])[-1] for _, each in base.tree())
        chance = Random(cut - 1 if base.is_local else cut)  # noqa: S311 - forks must be reproducible
        self._common = Common(clock, turn, chance, {**base.mocks}, base.is_local)
        cut_of = (lambda each: len(each.times)) if is_end else _cuts(base, route, cut, clock)
        self._top = self.run = ForkRun(self._common, base, cut_of)
        for path in route:
            if path not in self.run.children:
                raise UsageError(
                    "this child cannot be forked: its history is not here from its start"
                )
            self.run = self.run.children[path]
        self.mocks = self._common.mocks
        for each in [*self._top.tree()]:
            each.add_yielded()

    def close(self) -> None:
        """Close the replays of all runs."""
        self._top.close()

    def advance(self, millis: int | None) -> None:
        """Advance the clock without applying recorded results: timers fire, and steps stay pending.

        If ``millis`` is None, advance to the next timer.
        """
        until = self._next_alarm() if millis is None else self._common.clock + millis
        if until > h.DUE_MAX:
            raise UsageError("the clock ends with the year 9999")
        while self._next(until):
            pass
        self._common.clock = until

    def _next_alarm(self) -> int:
        alarms = _alarms(self._choices(recorded=False)[1])
        if not alarms:
            raise UsageError("no timer runs; give a span, such as `advance 3h`")
        return min(alarms)

    def go_on(self) -> None:
        """Continue until the run needs user input or ends."""
        while self._next(None):
            pass

    def finish(self, name: str, change: str) -> History:
        """Continue as far as possible, and return the new history."""
        self.go_on()
        return replace(self._top.history(), name=name, parent=self._base, change=change)

    def _choices(self, *, recorded: bool) -> tuple[list[Known], list[tuple[ForkRun, Wait, object]]]:
        known, new = [], []
        for run in self._top.tree():
            if not run.is_over:
                its_known, its_new = run.choices(recorded=recorded)
                known += its_known
                new += [(run, *each) for each in its_new]
        return known, new

    def _next(self, until: int | None) -> bool:
        """Add the next event or advance the clock to it, at most to ``until``. Return whether it progressed."""
        known, new = self._choices(recorded=until is None)
        first = min(known, key=_turn, default=None)
        # Recorded events that are due take priority over new decisions, except for a signal from the user and the
        # end of a child.
        is_due = first is not None and first.queue[0].time <= self._common.clock
        for run, wait, decision in new:
            is_urgent = getattr(decision, "takes", False) or wait.path in run.children
            if (not is_due or is_urgent) and run.carry_out(wait, decision):
                return True
        if until is None:
            needs_user = not all(
                isinstance(decision, Later)
                and (isinstance(wait, TimerWait | ComputeWait) or wait.path in run.children)
                for run, wait, decision in new
            )
            until = first.queue[0].time - 1 if first else 0 if needs_user else h.DUE_MAX
        if (alarms := _alarms(new)) and min(alarms) <= until:
            self._common.clock = min(alarms)
        elif first:
            first.run.repeat(first.queue.popleft(), first.wait)
        else:
            return False
        return True


def _alarms(new: list[tuple[ForkRun, Wait, object]]) -> list[int]:
    return [
        at for *_, each in new if (at := getattr(each, "at", None) or getattr(each, "until", None))
    ]


def _cuts(top: History, route: Route, cut: int, clock: int) -> Callable[[History], int]:
    """Return a function that gives each run's event count at the fork point.

    The ancestors of the run at ``route`` are cut so that they are still waiting for it.
    """
    fixed = {top.at(route): cut}
    for depth, path in enumerate(route):
        above = top.at(route[:depth])
        own = [at for at, event in enumerate(above.trace.events) if path_of(event) == path]
        if own:
            end = own[1] if own[1:] else len(above.times) - above.is_over
            fixed[above] = max(own[0] + 1, min(end, bisect_right(above.times, clock)))
        else:
            fixed[above] = len(above.times)  # An earlier generation.
    target = top.at(route)

    def cut_of(each: History) -> int:
        if each in fixed:
            return fixed[each]
        if each.turns and target.turns:
            return max(1, bisect_right(each.turns, target.turns[cut] - 1))
        return max(1, bisect_right(each.times, clock))

    return cut_of


def _turn(known: Known) -> tuple[int, int, bool]:
    """Sort key for the recorded order. If two steps read one mailbox, the step that was recorded wins."""
    one, wait = known.queue[0], known.wait
    return one.time, one.number, wait is not None and wait.path != path_of(one.event)
