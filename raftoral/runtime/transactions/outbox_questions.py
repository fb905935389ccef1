"""Delays a timer that a signal could beat, until this node's outboxes have no earlier signal for its run.

An *outbox* is a table in the application's database, whose rows a *relay* delivers as starts and signals. An order
waits until 12:00 for the signal ``paid``. The application commits that signal at 11:59:59, and the relay reads it at
12:00:01. Without this code the timeout would win, and a paid order would be cancelled.

So before the timer fires, each outbox gets a `Question`: is a signal for this run pending that was written by 12:00?
Once all have said no, the run is *clear* until 12:00, and the timer may fire. An outbox that has not been delivered for
a minute is *overdue*. `raftoral.owner.outbox_timers` then blocks the runs that wait for it, until an operator decides.

`OutboxAnswers` keeps the responses outside the cache of runs, so a run may be dropped from memory while it waits.
`raftoral.transactions.answers` gives them from the application's loop. Everything else happens on the node's.

Three clocks meet here. They normally agree, but can differ, as after an operator has set a Raft group's time:

    *date*        the wall clock                  in the rows of an outbox, and in a `Question`
    *log time*    date + `group_time.offset`      in the state of `OutboxAnswers`
    *own time*    log time - `Run.clock_offset`   in the deadlines of a run's timers
"""

from __future__ import annotations

import asyncio
from collections import deque
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.machines import group_time
from raftoral.machines.topics import subscriptions
from raftoral.replay.history import DUE_MAX
from raftoral.system.loggers import OwnLogger

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from raftoral.ids import RunId
    from raftoral.machines.records.runs import Run
    from raftoral.runtime.execution.driver.port import Port

log = OwnLogger("raftoral.node")

CHECK_EVERY_S: Final = 1.0
OUTAGE_CHECKS: Final = 60
"""After how many checks without progress an outbox is overdue. These are counted, and not timed, so that the time for
which a process was frozen does not count."""

FIRST_READ_CHECKS: Final = 2
"""For how many checks timers wait for an outbox that has never been read, after `Questions.make_optional`."""


@dataclass(eq=False, slots=True)
class Question:
    """A request to report once no signal for a run is pending that was written by the date ``until``.

    The same object goes to every outbox, and ``unanswered`` counts those that have yet to respond. ``on_clear`` is
    called when the last has. ``on_overdue`` is called at most once before that, if one of them is overdue.

    Each response also says up to which date the outbox has no pending signal for any run. ``all_until`` is the earliest
    of those dates, and is passed to ``on_clear``, which can save the questions of other runs.
    """

    run_id: str
    until: int
    on_clear: Callable[[int], None]
    on_overdue: Callable[[], None] | None
    unanswered: int
    all_until: int = DUE_MAX
    hubs: Sequence[str] = ()
    """If the run subscribes to topics: the built-in runs that pass their events on. A pending signal for one of those
    is an event for this run, and counts too."""


class Questions:
    """The questions to one outbox. The relay's thread uses ``new``, ``open``, ``wake`` and the `note_` methods."""

    def __init__(self) -> None:
        self.new: deque[Question] = deque()
        """The questions that the relay has not taken yet."""
        self.open: set[Question] = set()
        """The questions that this outbox has not answered yet."""
        self.wake: Callable[[], None] | None = None
        """Notifies the relay of a new question, while there is a relay."""
        self._loop = asyncio.get_running_loop()
        self._checks_left = OUTAGE_CHECKS
        """Counts down to `is_overdue`. Any progress of the relay resets it."""
        self._is_optional = False
        """Whether timers stop waiting when `_checks_left` runs out. The outbox then never becomes overdue."""
        self._is_logged = False
        """Whether the warning that timers no longer wait has been logged."""
        self.has_failed = False
        """Whether a pass of the relay has failed since its last progress."""

    def make_optional(self) -> None:
        """Let timers stop waiting for this outbox if it has never been read.

        This is for nodes in development and tests, which often lack their database. The first progress undoes it.
        """
        self._is_optional, self._checks_left = True, FIRST_READ_CHECKS

    def note_progress(self) -> None:
        """Record that the relay works."""
        self._checks_left, self._is_optional, self.has_failed = OUTAGE_CHECKS, False, False

    def note_failure(self) -> None:
        """Record that a pass of the relay has failed."""
        self.has_failed = True
        if self._is_optional:
            self._checks_left = 0

    def note_answers(self, clear: list[Question], all_until: int) -> None:
        """Record that the questions ``clear`` are answered, and that no signal written by ``all_until`` is pending."""
        self._loop.call_soon_threadsafe(self._close, clear, all_until)

    @property
    def is_overdue(self) -> bool:
        """Whether timers have waited long enough for an operator to be asked."""
        return self._checks_left <= 0 and not self._is_optional

    def is_awaited(self) -> bool:
        """Return whether a due timer must wait for this outbox. If not, log that once."""
        if self._checks_left > 0 or not self._is_optional:
            return True
        if not self._is_logged:
            self._is_logged = True
            log.warning(
                "timers now fire without waiting for an outbox, since it has never been read, and this node has "
                "`dev` or no data folder. A signal that was committed in time may lose to its timeout"
            )
        return False

    def add(self, question: Question) -> None:
        """Pass a question to the relay."""
        self.open.add(question)
        self.new.append(question)
        if (wake := self.wake) is not None:
            wake()

    async def watch(self) -> None:
        """Count the checks without progress, and notify the open questions of a long outage, until cancelled."""
        while True:
            await asyncio.sleep(CHECK_EVERY_S)
            # The relay starts only after the node, which may take long. So count only while there is a relay, or a
            # timer waits.
            if self.wake or self.open:
                self._checks_left -= 1
            # An optional outbox has run out of checks. Close its questions, so that their timers fire. Nothing is known
            # about other runs, hence the date 0.
            if self.open and not self.is_awaited():
                self._close([*self.open], all_until=0)
            # Clearing `on_overdue` makes sure that each question is notified only once.
            for each in [*self.open] if self.is_overdue else ():
                on_overdue, each.on_overdue = each.on_overdue, None
                if on_overdue is not None:
                    on_overdue()

    def _close(self, questions: Iterable[Question], all_until: int) -> None:
        """Count this outbox's answer to some questions, and call ``on_clear`` for those that have all their answers."""
        for each in questions:
            if each in self.open:
                self.open.remove(each)
                each.unanswered -= 1
                each.all_until = min(each.all_until, all_until)
                if not each.unanswered:
                    each.on_clear(each.all_until)


class _RunTimes(NamedTuple):
    """The latest deadline about which a run has asked, and the latest that is clear."""

    asked: int = 0
    clear: int = 0


class OutboxAnswers:
    """Until which log times the runs of one group are *clear*: no signal that was written by then is pending."""

    def __init__(
        self, port: Port, outboxes: Sequence[Questions], on_answer: Callable[[RunId], None]
    ) -> None:
        self.by_run: dict[RunId, _RunTimes] = {}
        """In log time. The group's executor removes the runs that end."""
        self.unanswered = 0
        """How many questions are open."""
        # ``port`` gives the group's state (`reader`) and its time (`now`). ``on_answer`` is called with a run whose
        # question is answered or overdue.
        self._port, self._outboxes, self._on_answer = port, outboxes, on_answer
        self._all_clear = 0
        """The log time until which all runs are clear. It saves the questions of other timers that are due by then."""

    def is_overdue(self) -> bool:
        """Return whether one of the outboxes is overdue."""
        return any(each.is_overdue for each in self._outboxes)

    def clear_until(self, run: Run, due: int) -> int:
        """Return until when a run is clear, in its own time.

        ``due`` is the deadline of its timer. If the run is not clear until then, this asks the outboxes, and
        ``on_answer`` is called later.
        """
        # `at` is the deadline in log time.
        at, times = due + run.clock_offset, self.by_run.get(run.id, _RunTimes())
        clear = max(times.clear, self._all_clear)
        was_resumed_since_due = due <= run.resumed_at
        if was_resumed_since_due and any(
            each.has_failed or each.is_overdue for each in self._outboxes
        ):
            # An outbox is down, and an operator has resumed the run since the timer was due. That is the decision not
            # to wait for the outbox, so the run counts as clear until the time of that resume.
            clear = max(clear, run.resumed_at + run.clock_offset)
        # Ask unless an earlier question or answer covers this deadline.
        if at > max(times.asked, clear):
            # There is no outbox to wait for, so the timer may fire.
            if not (outboxes := [each for each in self._outboxes if each.is_awaited()]):
                return due
            self.by_run[run.id] = times._replace(asked=at)
            self._ask(outboxes, run, at)
        return clear - run.clock_offset

    def _ask(self, outboxes: Sequence[Questions], run: Run, at: int) -> None:
        """Ask each outbox to report once it has no pending signal for a run that was written by the log time ``at``."""
        self.unanswered += 1
        offset = group_time.offset(self._port.reader)
        asked_at = self._port.now()
        question = Question(
            run.id,
            until=at - offset,
            on_clear=partial(self._on_clear, run.id, at, asked_at, offset),
            on_overdue=partial(self._on_answer, run.id),
            unanswered=len(outboxes),
            hubs=[*subscriptions.of_run(self._port.reader, run.id)] if run.subscribes else (),
        )
        for each in outboxes:
            each.add(question)

    def _on_clear(self, run_id: RunId, at: int, asked_at: int, offset: int, all_until: int) -> None:
        """Record that a run is clear until ``at``. That and ``asked_at`` are log times, and ``all_until`` is a date."""
        self.unanswered -= 1
        # Suppose that the question was asked at 12:00, and that the outboxes were empty, so `all_until` sets no limit.
        # A signal may still be written at 12:01. So all runs are clear at most until the time of the question.
        self._all_clear = max(self._all_clear, min(asked_at, all_until + offset))
        # The run has no entry if the executor has removed it meanwhile.
        if (times := self.by_run.get(run_id)) is not None:
            self.by_run[run_id] = times._replace(clear=max(times.clear, at))
            self._on_answer(run_id)
