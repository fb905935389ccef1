"""Forks a history: truncates it, applies a change, and continues the run in memory.

An order has reserved stock, scored the risk of fraud as 0.1, charged the card and shipped. In the debugger, the user
asks what a higher score would have done, and types `edit score result = 0.9`:

    recorded:  reserve -> score 0.1 -> charge -> ship
    fork:      reserve -> score 0.9 -> review (pending) -> charge -> ship

A replay cannot answer that, because the code requests `review`, which the history lacks. Running the workflow for real
would charge the card again. So a fork keeps the events before the change, and then continues by these rules:

- If the code makes the same request as in the history, as for `charge`, the recorded result is reused, in its original
  order and at its original time.
- Timers, retries, signals and updates follow the same rules as on a node (`raftoral.owner.decisions`).
- Any other step, such as `review`, stays pending until the user supplies a result.

A run and its children form a *tree*. This module has their common clock, and chooses the next event among all of them;
each is simulated by a `ForkRun`. A *local* run, which the user starts in the debugger, is a fork of a history with one
event. No existing history is modified, and no cluster is changed.

A *decision* is the next action that a node's rules prescribe for a pending step (a ``wait``), such as `Later`. A
*route* is the sequence of step paths from the top-level run to a child run. A ``cut`` is the number of events that a
run keeps. A run that continues as new starts a fresh history, its next *generation*, which the tree treats as a child.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from dataclasses import replace
from random import Random
from typing import TYPE_CHECKING, TypedDict

from raftoral.errors import UsageError
from raftoral.owner.decisions import Later
from raftoral.replay import history as h
from raftoral.replay.waits import AskWait, ComputeWait, TimerWait
from raftoral_repl.controls import NEVER
from raftoral_repl.forks.delivery import Deliver, restore_mailboxes
from raftoral_repl.forks.fork_run import ForkRun, SharedState
from raftoral_repl.trace import path_of

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.replay.waits import Wait
    from raftoral_repl.forks.fork_run import Candidate, Choose, Find, FindActivity, Timeouts
    from raftoral_repl.history import History, Route


class Lookups(TypedDict):
    """How a `ForkBuilder` finds the code and the version of a child, and an activity."""

    find: Find
    choose: Choose
    activity: FindActivity


class ForkBuilder:
    """Builds a fork of the tree ``base``, from the time when the run at ``route`` had ``cut`` events.

    The attribute ``run`` is that run. Without ``find``, only children of the same file or application run. Without
    ``choose``, a call that names no version starts the newest.
    """

    def __init__(
        self,
        base: History,
        cut: int,
        route: Route = (),
        *,
        find: Find | None = None,
        choose: Choose | None = None,
        activity: FindActivity | None = None,
    ) -> None:
        self._base, target = base, base.at(route)
        is_end = cut == len(target.times)
        clock = base.clock if is_end else target.times[cut - 1]
        self._shared = _state_at(
            base, cut, clock, is_end=is_end, find=find, choose=choose, activity=activity
        )
        # `cut_of` says how many events each run of the tree keeps. A fork at the end keeps them all.
        cut_of = (lambda each: len(each.times)) if is_end else cut_points(base, route, cut, clock)
        self._top = self.run = ForkRun(self._shared, base, cut_of)
        for path in route:
            if path not in self.run.children:
                raise UsageError("cannot fork this child: its complete history is not available")
            self.run = self.run.children[path]
        self.mocks = self._shared.mocks
        # Messages that one run of the tree has sent to another before the cut, and that are unread, must be waiting
        # again.
        restore_mailboxes(self._top)
        self._reach_present()
        for each in [*self._top.tree()]:
            # Let the code run to its next waits.
            each.add_yielded()
            # Suppose that the parent gave up a child before the cut, but the child's kept events do not show that yet.
            # Then the child is closed now. A fork that is continued at its end has done so already. A history from a
            # cluster has no `sequence`.
            continues_a_fork = base.sequence and is_end
            if not continues_a_fork:
                each.close_abandoned()

    @property
    def clock(self) -> int:
        """The fork's time."""
        return self._shared.clock

    def _reach_present(self) -> None:
        """Move the clock to the cluster's time, once all that the run has done until then is repeated."""
        shared = self._shared
        if shared.clock < shared.now and not any(r.has_recorded_events for r in self._top.tree()):
            shared.clock = shared.now

    def continue_as_new(self) -> None:
        """Start the next generations of the top-level run until one waits. No time passes."""
        while self._top.newest.continue_as_new():
            while self._step(self._shared.clock):
                pass

    def run_imported(self, workflow: str) -> None:
        """Let an imported or mocked workflow run its own code from now on."""
        self.mocks.pop(workflow, None)
        for each in [*self._top.tree()]:
            each.start_pending(workflow)

    def close(self) -> None:
        """Close the replays of all runs."""
        self._top.close()

    def advance(self, millis: int | None) -> list[Timeouts]:
        """Advance the clock without applying recorded results: timers fire, and steps stay pending.

        If ``millis`` is None, advance to the next timer. Returns the steps whose attempts have timed out.
        """
        self._shared.is_advancing = True
        if self._shared.silent_since is None:
            self._shared.silent_since = self._shared.clock
        until = self._next_due_time() if millis is None else self._shared.clock + millis
        if until > h.DUE_MAX:
            raise UsageError("the clock cannot advance past the year 9999")
        while self._step(until):
            pass
        self._shared.clock, self._shared.is_advancing = until, False
        return [*self._shared.timeouts.values()]

    def _next_due_time(self) -> int:
        _, decisions = self._candidates(recorded=False)
        due_times = self._due_times(decisions)
        if not due_times:
            raise UsageError("no timer is active; give a duration, such as `advance 3h`")
        return min(due_times)

    def run_until_blocked(self) -> None:
        """Continue until the run needs user input or ends."""
        while self._step(None):
            pass

    def finish(self, name: str, change: str) -> History:
        """Continue as far as possible, and return the new history.

        ``name`` is the fork's name, and ``change`` the command that created it.
        """
        self.run_until_blocked()
        return self.history(name, change)

    def history(self, name: str, change: str) -> History:
        """Return the new history as it is now."""
        return replace(self._top.history(), name=name, parent=self._base, change=change)

    def _candidates(
        self, *, recorded: bool
    ) -> tuple[list[Candidate], list[tuple[ForkRun, Wait, object]]]:
        """Return the recorded events that can come next (if ``recorded``), and the other steps' decisions."""
        recorded_next, decisions = [], []
        for run in self._top.tree():
            if not run.has_ended:
                run_recorded, run_decisions = run.candidates(recorded=recorded)
                recorded_next += run_recorded
                decisions += [(run, *each) for each in run_decisions]
        return recorded_next, decisions

    def _time_limit(
        self, first: Candidate | None, decisions: list[tuple[ForkRun, Wait, object]]
    ) -> int:
        """Return how far the clock may advance when the caller sets no limit.

        It stops before ``first``, the next recorded event. Without one, it stands still while the user must act.
        """
        is_paused = any(not r.has_ended and r.controls.is_stopped for r in self._top.tree())
        needs_user = is_paused or not all(_passes_by_itself(*each) for each in decisions)
        if first:
            return _time_of(first) - 1
        # 0 is in the past, so the clock stands still. `DUE_MAX` is the latest possible time.
        return 0 if needs_user else h.DUE_MAX

    def _step(self, until: int | None) -> bool:
        """Add the next event or advance the clock to it, at most to ``until``. Return whether it progressed.

        If ``until`` is None, there is no time limit and recorded events are reused.
        """
        self._reach_present()
        newest, has_time_left = self._top.newest, (until or 0) > self._shared.clock
        # If the top-level run has stopped at a continue-as-new, only its next generation can use the time that is left.
        if has_time_left and newest.continue_as_new():
            return True
        # An *alarm* starts a run whose start was delayed, or cancels one that has exceeded its time limit.
        if newest.next_alarm() <= self._shared.clock:
            newest.ring_alarm()
            return True
        recorded_next, decisions = self._candidates(recorded=until is None)
        first = min(recorded_next, key=_recorded_order, default=None)
        # A recorded event that is due comes before most new decisions, which keeps the recorded order.
        is_due = first is not None and _time_of(first) <= self._shared.clock
        for run, wait, decision in decisions:
            may_go_first = not is_due or _is_urgent(run, wait, decision)
            if may_go_first and run.apply_decision(wait, decision):
                return True
        # Nothing is left to decide now. Jump to the next due time within the limit, or else reuse the next recorded
        # event.
        if until is None:
            until = self._time_limit(first, decisions)
        if (due_times := self._due_times(decisions)) and min(due_times) <= until:
            self._shared.clock = min(due_times)
        elif first:
            first.run.reapply(first.queue.popleft(), first.wait)
        else:
            return False
        return True

    def _due_times(self, decisions: list[tuple[ForkRun, Wait, object]]) -> list[int]:
        """Return the times at which something happens: a decision, a message's arrival, or a delay or time limit."""
        # A decision that must be made again later has that time in `at` (as `Later` has) or in `until`.
        times = [
            getattr(each, "at", None) or getattr(each, "until", None) for *_, each in decisions
        ]
        arrivals = (each.arrives_at for run in self._top.tree() for each in run.messages)
        times += [at for at in arrivals if at > self._shared.clock]
        return [at for at in (*times, self._top.newest.next_alarm()) if at and at != NEVER]


def _state_at(
    base: History,
    cut: int,
    clock: int,
    *,
    is_end: bool,
    find: Find | None,
    choose: Choose | None,
    activity: FindActivity | None,
) -> SharedState:
    """Return what the runs of a fork share, when it starts at the time ``clock``. With ``is_end``, no event is cut."""
    # Events are numbered across the whole tree, and the fork continues after the highest number.
    sequence = max(_last_event_number(each) for _, each in base.tree())
    # The seed depends only on the cut, so the same fork gets the same random numbers. A new local run has one
    # event, and so the seed 0.
    rng = Random(cut - 1 if base.is_local else cut)  # noqa: S311 - forks must be reproducible
    mocks, silent = {**base.mocks}, base.silent_since
    # A recorded history does not say when an attempt started, so its timeout counts from `silent_since`: the time
    # at which the user first advanced the clock. A fork from before that time has not been advanced yet.
    silent = silent if silent is not None and silent <= clock else None
    # `base.now` is the cluster's time when a live run was read. A fork that starts in the past does not jump to it.
    now = base.now if is_end or clock >= base.now else 0
    return SharedState(
        clock,
        sequence,
        rng,
        mocks,
        base.is_local,
        silent,
        now,
        find,
        choose,
        activity,
    )


def cut_points(top: History, route: Route, cut: int, clock: int) -> Callable[[History], int]:
    """Return a function that gives each run's event count at the fork point.

    The ancestors of the run at ``route`` are cut so that they are still waiting for it. No run keeps an event
    from after ``clock``, which a step on it would see too early.
    """
    # The cuts of the run at `route` and of its ancestors. Those of all other runs follow from the time.
    fixed = {top.at(route): cut}
    for depth, path in enumerate(route):
        ancestor = top.at(route[:depth])
        fixed[ancestor] = _ancestor_cut(ancestor, path, clock)
    target = top.at(route)

    def cut_of(history: History) -> int:
        if history in fixed:
            return fixed[history]
        count = bisect_right(history.times, clock)
        # Several events may have the time `clock`. A fork has numbered its events across all runs, so keep only those
        # that came before the first event that the target drops.
        if history.sequence and target.sequence:
            earlier = bisect_right(history.sequence, target.sequence[cut] - 1)
            count = min(count, earlier)
        # Events from a cluster were numbered separately for each run, so the comparison above may drop too many. Keep
        # at least those from before `clock`.
        if not top.is_local:
            count = max(count, bisect_left(history.times, clock))
        # Every run keeps its first event, which starts it.
        return max(1, count)

    return cut_of


def _ancestor_cut(ancestor: History, path: str, clock: int) -> int:
    """Return how many events a run keeps, so that at ``clock`` it is still waiting for its child at ``path``."""
    positions = [at for at, event in enumerate(ancestor.trace.events) if path_of(event) == path]
    # No step has this path, so it leads to the next generation. The earlier one stays whole.
    if not positions:
        return len(ancestor.times)
    # The ancestor keeps its events until `clock`, within two bounds: it must have requested the child, and must neither
    # have seen the child's end nor have ended itself.
    requested_at, *ended_at = positions
    before_own_end = len(ancestor.times) - (1 if ancestor.has_ended else 0)
    at_most = ended_at[0] if ended_at else before_own_end
    return max(requested_at + 1, min(at_most, bisect_right(ancestor.times, clock)))


def _last_event_number(history: History) -> int:
    """Return the number of a run's last event. A run from a cluster has no numbers, so its length stands in."""
    return history.sequence[-1] if history.sequence else len(history.times)


def _passes_by_itself(run: ForkRun, wait: Wait, decision: object) -> bool:
    """Return whether a pending step needs only time, or another run of the fork, and nothing from the user."""
    # A held step waits for an operator's decision, which here is the user's.
    if not isinstance(decision, Later) or getattr(wait, "is_held", False):
        return False
    # A timer, an activity such as one that waits for its retry, a step on another run, or a child. A wait for a signal
    # does not count even if it has a timeout, or the user would get no chance to send the signal.
    return isinstance(wait, TimerWait | ComputeWait | AskWait) or wait.path in run.children


def _is_urgent(run: ForkRun, wait: Wait, decision: object) -> bool:
    """Return whether a decision comes even before a recorded event that is due.

    Three do: taking a message from the mailbox, a decision about a child, and a delivery between two runs.
    """
    takes_message = getattr(decision, "takes", False)
    return takes_message or wait.path in run.children or isinstance(decision, Deliver)


def _time_of(candidate: Candidate) -> int:
    """Return the time of a candidate's next recorded event, the head of its queue."""
    return candidate.queue[0].time


def _recorded_order(candidate: Candidate) -> tuple[int, int, bool]:
    """Sort key for the recorded order. If two steps read one mailbox, the step that was recorded wins."""
    entry, wait = candidate.queue[0], candidate.wait
    is_other_step = wait is not None and wait.path != path_of(entry.event)
    return entry.time, entry.number, is_other_step
