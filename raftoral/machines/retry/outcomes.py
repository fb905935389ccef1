"""Records how the waits that a retry drops had ended, and in which order, so that they end in the same way again.

A *wait* is a pending step: a timer, a callback, a child, an activity or the wait for a message. A retry drops all
events from some position on (the `Cut`), and some of them had nothing to do with the run's end. Suppose that a signal
had beaten a one-hour timer in a race, and that both are dropped. On the next day the retried code reaches that race
again. The signal is back in its mailbox, but the timer is overdue, and nothing shows which of them had won.

So the retry stores an `Outcome` for each dropped wait, with a *rank* that orders the ends. The signal has a rank, and
the timer that lost has none. The run's *owner*, the node that executes it, ends ranked waits first, in their order
(`raftoral.owner.retracing`). A callback or a child would not send its result again, so its `Outcome` holds that too.

A retry of this release drops only waits without an effect, such as timers. But replicas must still apply the retries
that earlier releases have written to the log. Those can cut before a step that was compensated (undone), and so drop
signals, callbacks and children too.

`raftoral.machines.retry.reuse` keeps the results of dropped activities. A *carrier* of a callback is a step that may
have handed out its token, such as an activity that sends it to a courier (`raftoral.machines.retry.carriers`). If all
carriers are executed again, the courier gets a new request, and the old result is discarded.
"""

from __future__ import annotations

from hashlib import sha256
from typing import TYPE_CHECKING, NamedTuple

from raftoral.codec import normalize_packed, pack, pack_record, unpack_record
from raftoral.machines import keyspace
from raftoral.machines.records import stored_tokens
from raftoral.machines.retry.carriers import find_carriers
from raftoral.machines.retry.steps import is_cancellation, path_of
from raftoral.replay import child_ids
from raftoral.replay.effects.sagas import UNDO
from raftoral.replay.history import (
    EVENT_BYTES_MAX,
    ActivityEnded,
    AttemptFailed,
    BranchesClosed,
    CallbackEnded,
    CallbackOpened,
    ChildAbandoned,
    ChildEnded,
    ChildRequested,
    SignalReceived,
    StepSkipped,
    TimerFired,
    TimerStarted,
    UpdateAccepted,
    UpdateAnswered,
    ValueRecorded,
    encode,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftoral.kv import Reader, Transaction
    from raftoral.machines.records.runs import Run
    from raftoral.machines.retry.truncation import Cut
    from raftoral.replay.history import Event

ACTIVITY, STOPPED, VALUE, TIMER, MESSAGE, CALLBACK, CHILD = (
    "activity", "stopped", "value", "timer", "message", "callback", "child"
)  # fmt: skip
"""The kinds of `Outcome`. An activity is `STOPPED` if it ended because its branch was cancelled."""


class Outcome(NamedTuple):
    """How the wait at one path went before the retry."""

    kind: str
    rank: Sequence[int] = ()
    """Sorts the waits in the order of their ends (`_Recorder._rank`). Empty for one that lost or was still open."""
    event: bytes = b""
    """The encoded end of a callback or a child."""
    due: int = 0
    """When a timer was due."""
    span: int = 0
    """The length of a timer, less the time that it took to record it."""
    code: str = ""
    """The hash of the workflow's code when it started a timer."""
    token: str = ""
    """The token of a callback, which it gets again when it reopens."""
    opened: Sequence[int] = ()
    """The rank of a callback's opening."""
    carriers: Sequence[str] = ()
    """The carriers of a callback that the run has yet to reach. It is empty once the result is certain to stay."""
    carries: Sequence[str] = ()
    """The callbacks of which an activity is a carrier."""
    request: bytes = b""
    """The `request_digest` of a child."""
    is_withheld: bool = False
    """Whether a callback refuses results until the owner releases it. A result could otherwise pass ranked waits."""


def find(reader: Reader, run: Run, path: str, kind: str = "") -> Outcome | None:
    """Return the record of a path, or None if it has none, or one of another ``kind``."""
    data = reader.get(keyspace.outcome_key(run.id, path))
    outcome = None if data is None else Outcome(*unpack_record(data))
    return outcome if outcome is not None and kind in ("", outcome.kind) else None


def events_of(reader: Reader, run: Run) -> list[bytes]:
    """Return the `Outcome.event` of all records of a run."""
    return [each.event for each in _all(reader, run) if each.event]


def _all(reader: Reader, run: Run) -> list[Outcome]:
    """Return all records of a run. One that was never retried has none, so it needs no scan."""
    stored = reader.scan(keyspace.outcome_key(run.id, "")) if run.retried else ()
    return [Outcome(*unpack_record(data)) for _, data in stored]


def tokens_of(reader: Reader, run: Run) -> list[str]:
    """Return the `Outcome.token` of all callbacks of a run."""
    return [each.token for each in _all(reader, run) if each.token]


def requests_of(reader: Reader, run: Run) -> list[bytes]:
    """Return the `Outcome.request` of all children of a run."""
    return [each.request for each in _all(reader, run) if each.request]


def request_digest(request: ChildRequested) -> bytes:
    """Return what identifies the work of a child: a digest of its workflow's name and its input."""
    data = pack([request.name, request.input], floats=True, bytes_max=EVENT_BYTES_MAX)
    return sha256(normalize_packed(data)).digest()


def note_activity(txn: Transaction, run: Run, path: str, *, is_reused: bool) -> None:
    """Keep or drop the results of the callbacks that an activity carried, now that it has ended again.

    The activity ``is_reused`` if it has got its earlier result without being executed.
    """
    step = find(txn, run, path, ACTIVITY)
    for carried in () if step is None else step.carries:
        callback = find(txn, run, carried, CALLBACK)
        if callback is not None and path in callback.carriers:
            # One reused carrier is enough to keep the result, since its request is not sent again. The result is
            # discarded only once the last carrier has been executed again.
            others = [] if is_reused else [each for each in callback.carriers if each != path]
            if not (is_reused or others):
                callback = callback._replace(rank=(), event=b"")
            _put(txn, run, carried, callback._replace(carriers=others))


def release_callback(txn: Transaction, run: Run, path: str) -> bool:
    """Let a withheld callback accept a result, and return whether it was withheld."""
    callback = find(txn, run, path, CALLBACK)
    if callback is None or not callback.is_withheld:
        return False
    _put(txn, run, path, callback._replace(is_withheld=False))
    return True


def record(
    txn: Transaction, run: Run, events: Sequence[Event], times: Sequence[int], cut: Cut
) -> Cut:
    """Store the outcomes that ``cut`` drops from the history of ``run``, and return the cut to apply.

    ``times`` has the timestamp of each event. A cut may keep the result of a callback or a child that came after the
    first dropped event. That result would end its wait too early, ahead of the dropped ones. So it is dropped as well,
    and gets a rank. The records of an earlier retry stay, unless this history has decided the same wait.
    """
    first_dropped = min(cut.dropped, default=len(events))
    recorder = _Recorder(txn, run, events, times, cut)
    late_results = {at for at in cut.kept if at > first_dropped and recorder.can_repeat(events[at])}
    cut = cut._replace(
        kept=[at for at in cut.kept if at not in late_results],
        dropped=sorted({*cut.dropped, *late_results}),
    )
    if cut.dropped:
        _Recorder(txn, run, events, times, cut).record()
    return cut


def record_pinned_children(
    txn: Transaction, run: Run, events: Sequence[Event], times: Sequence[int], cut: Cut
) -> None:
    """Like `record`, for a run that is too old to keep all outcomes. Store only the ends of *pinned* children.

    Those are the children that must end as they did, even if the code changes their arguments (`Cut.pinned`).
    """
    ends = [
        at
        for at in cut.dropped
        if isinstance(end := events[at], ChildEnded) and end.path in cut.pinned
    ]
    # The steps that caused the run's end are attempted again, so what an earlier retry has stored for them must go.
    for at in cut.causes:
        txn.delete(keyspace.outcome_key(run.id, path_of(events[at])))
    if ends:
        _Recorder(txn, run, events, times, cut._replace(dropped=ends)).record()


def _put(txn: Transaction, run: Run, path: str, outcome: Outcome) -> None:
    txn.put(keyspace.outcome_key(run.id, path), pack_record(outcome))


def _is_same_token(one: str, other: str) -> bool:
    """Compare two stored tokens by their digests, since one token can be stored in several forms."""
    return stored_tokens.digest(one) == stored_tokens.digest(other)


class _Recorder:
    """Turns the dropped events of one history into records.

    A step is named by its *path*, and ``at`` is the position of an event. The `Cut` sorts the history like this:

    - ``causes``: the events that made the run end, such as a declined charge. The retry is meant to change those.
    - ``ordinary``: the events that would have happened without that end, such as a timer in another branch.
    - ``handled``: the steps whose failures the code has caught. They must fail again in the same way.
    - ``cleanup``: the steps that only cleaned up, as in a ``finally`` block. They are executed again.
    - ``undone``: the steps that were compensated. They are executed again too.
    """

    def __init__(
        self, txn: Transaction, run: Run, events: Sequence[Event], times: Sequence[int], cut: Cut
    ) -> None:
        self._txn, self._run, self._events, self._times, self._cut = txn, run, events, times, cut
        # The events that are not part of the run's end, and so must happen again as they did.
        self._ordinary = cut.ordinary
        # The position at which each timer, callback and child was started, by path.
        self._starts = {
            event.path: at
            for at, event in enumerate(events)
            if isinstance(event, TimerStarted | CallbackOpened | ChildRequested)
        }
        # The positions of each callback's carriers, by the callback's path.
        self._carriers = find_carriers(events)
        self._ended_callbacks = {each.path for each in events if isinstance(each, CallbackEnded)}
        # The dropped ends of groups of branches, such as races, which must be decided in the same way again.
        self._group_ends = [
            at
            for at in cut.dropped
            if isinstance(events[at], BranchesClosed) and at in self._ordinary
        ]

    def can_repeat(self, event: Event) -> bool:
        """Return whether an event is a result from outside that the owner can append again, in its order."""
        if isinstance(event, ChildEnded):
            # A child's result gets a rank only if the cut goes back before `origin`, where the run began to fail or to
            # stop. A child that is `stopped` has ended only because this run cancelled it.
            return (
                self._cut.dropped[0] < self._cut.origin
                and not event.stopped
                and self._is_own(event.path)
                and self._stays(event)
            )
        return isinstance(event, CallbackEnded)

    def record(self) -> None:
        """Store a record for each dropped wait, and delete the records of the waits that must end afresh."""
        if self._group_ends:
            self._record_open_callbacks()
        # A wait's start comes before its end. So the start stores a record without a rank, and an end replaces that.
        for at in self._cut.dropped:
            match event := self._events[at]:
                case CallbackOpened():
                    self._record_callback(event.path, ended_at=None)
                case TimerStarted() if at in self._ordinary:
                    self._record_timer(event.path, fired_at=None)
                case TimerFired() if at in self._ordinary or at in self._cut.causes:
                    self._record_timer(event.path, at)
                case CallbackEnded():
                    self._record_callback(event.path, at)
                # A child that is `stopped` has ended only because this run cancelled it, so that end gets no record.
                case ChildEnded(stopped=False) | ChildAbandoned():
                    self._record_child(event, at)
                # The cases below apply only to events that are no part of the run's end.
                case _ if at not in self._ordinary:
                    pass
                case ActivityEnded(path):
                    kind = STOPPED if is_cancellation(event) else ACTIVITY
                    self._put(path, Outcome(kind, self._rank(at)))
                # An operator has skipped a compensation, which then counts as done. Its path starts with `UNDO`.
                case StepSkipped(path):
                    self._put(UNDO + path.removeprefix(UNDO), Outcome(ACTIVITY, self._rank(at)))
                case SignalReceived(path) | UpdateAnswered(path, ok=True) | UpdateAccepted(path):
                    self._put(path, Outcome(MESSAGE, self._rank(at)))
                # A random number, the current time or the like, which the code has asked for.
                case ValueRecorded(path):
                    self._put(path, Outcome(VALUE, self._rank(at)))
                case _:
                    pass
        self._record_detached_compensations()
        for path in self._carriers:
            self._link_carriers(path)

    def _record_open_callbacks(self) -> None:
        """Record the callbacks that the cut leaves open. Each may have lost a dropped race, and must not win it now."""
        for at in self._cut.kept:
            event = self._events[at]
            if isinstance(event, CallbackOpened) and event.path not in self._ended_callbacks:
                self._record_callback(event.path, ended_at=None)

    def _record_detached_compensations(self) -> None:
        """Give a failing compensation the rank of the moment at which its group closed without waiting for it.

        A compensation that keeps failing does not block the winner of a race forever. It is then *detached*: the race
        ends, and the compensation ends later.
        """
        group_ends, failing, detached = {*self._group_ends}, set[str](), set[str]()
        for at, event in enumerate(self._events):
            path = getattr(event, "path", "")
            if at in group_ends:
                # The compensations of this group's steps are at `undo/group/...`, or `undo/group[key]...` in a fan-out.
                inside = f"{UNDO}{path}/", f"{UNDO}{path}["
                for each in sorted(each for each in failing - detached if each.startswith(inside)):
                    detached.add(each)
                    self._put(each, Outcome(ACTIVITY, self._rank(at)))
            elif isinstance(event, AttemptFailed) and path.startswith(UNDO):
                failing.add(path)
            elif isinstance(event, ActivityEnded | StepSkipped):
                failing.discard(path)

    def _rank(self, at: int, *, after: bool = False) -> list[int]:
        """Return the rank of the event at a position. With ``after``, it sorts directly after that event's own rank.

        A rank is like ``[-1, 12, False]`` for position 12 in generation 1, the run's second history. The generation is
        negated, so a wait that only an earlier history has reached sorts after all of this one.
        """
        return [-self._run.generation, at, after]

    def _put(self, path: str, outcome: Outcome) -> None:
        _put(self._txn, self._run, path, outcome)

    def _delete(self, path: str) -> None:
        self._txn.delete(keyspace.outcome_key(self._run.id, path))

    def _record_timer(self, path: str, fired_at: int | None) -> None:
        """Store the record of a timer. ``fired_at`` is the position of its `TimerFired`, or None for its start."""
        started_at = self._starts[path]
        started = self._events[started_at]
        assert isinstance(started, TimerStarted), "a timer is started before it fires"
        timer = find(self._txn, self._run, path, TIMER)
        # `span` and `code` let the owner tell whether the retried code starts the same timer. If a record with this due
        # time exists, the timer was itself restored by an earlier retry, and the record has its original span.
        if timer is None or timer.due != started.due:
            span = started.due - self._times[started_at]
            timer = Outcome(TIMER, due=started.due, span=span, code=self._run.meaning_hash)
        if fired_at is not None:
            # A timer that caused the run's end gets no rank, so it does not have to win again.
            is_cause = fired_at in self._cut.causes
            timer = timer._replace(rank=() if is_cause else self._rank(fired_at))
        self._put(path, timer)

    def _stays(self, end: CallbackEnded | ChildEnded) -> bool:
        """Return whether the retried run must get this result again: a success, or a failure that the code handled."""
        # A clean-up step, as in a `finally` block, is executed again whatever its result was.
        return (end.ok or end.path in self._cut.handled) and end.path not in self._cut.cleanup

    def _request(self, path: str) -> ChildRequested:
        """Return the event that has requested the child at ``path``."""
        request = self._events[self._starts[path]]
        assert isinstance(request, ChildRequested), "a child is requested before it ends"
        return request

    def _is_own(self, path: str) -> bool:
        """Return whether this run has started a child.

        A *fork* is a run that begins with a copy of another run's history. The children in that copy are the other's.
        """
        return child_ids.is_own(self._request(path), self._run.id, self._run.key_generation)

    def _record_child(self, end: ChildEnded | ChildAbandoned, at: int) -> None:
        """Store the record of a child that has ended or lost at ``at``, or delete it if the child runs again."""
        path = end.path
        child = Outcome(CHILD, request=request_digest(self._request(path)))
        # The end is not repeated if the child belongs to a fork's source, or is clean-up, which is executed again.
        if not self._is_own(path) or path in self._cut.cleanup:
            self._delete(path)
        # The run stopped waiting for the child, as when it lost a race. Like any loser, it gets no rank.
        elif isinstance(end, ChildAbandoned):
            if at in self._ordinary:
                self._put(path, child)
        elif self._stays(end):
            self._put(path, child._replace(rank=self._rank(at), event=encode(end, floats=True)))
        else:
            self._delete(path)

    def _lasting_carriers(self, path: str) -> list[int]:
        """Return the positions of a callback's carriers that succeeded and are not executed again."""
        return [
            at
            for at in self._carriers.get(path, ())
            if getattr(self._events[at], "ok", True) and not self._is_redone(at)
        ]

    def _is_redone(self, at: int) -> bool:
        """Return whether the step at a position is executed again, because it was compensated or is clean-up."""
        path = getattr(self._events[at], "path", "")
        return path in self._cut.undone or path in self._cut.cleanup

    def _carriers_to_repeat(self, lasting: list[int]) -> list[str]:
        """Return `Outcome.carriers` for a callback whose `_lasting_carriers` are at the positions ``lasting``.

        `note_activity` discards the callback's result once all of these have been executed again. That can happen only
        if every carrier is an activity after the cut. Otherwise the list is empty, and the result stays.
        """
        steps = [self._events[at] for at in lasting if at >= self._cut.dropped[0]]
        names = [each.path for each in steps if isinstance(each, ActivityEnded)]
        return names if len(names) == len(lasting) else []

    def _record_callback(self, path: str, ended_at: int | None) -> None:
        """Store or delete the record of a callback. ``ended_at`` is the position of its end, if it has one."""
        opened_at = self._starts[path]
        opening, end = self._events[opened_at], None if ended_at is None else self._events[ended_at]
        assert isinstance(opening, CallbackOpened), "a callback is opened before it ends"
        assert end is None or isinstance(end, CallbackEnded)
        lasting = self._lasting_carriers(path)
        # The callback starts afresh, without a record, in two cases. Its carriers are executed again and none lasts, so
        # the courier gets a new request. Or it has ended, and the retry is not to repeat that end.
        is_requested_again = not lasting and any(map(self._is_redone, self._carriers.get(path, ())))
        if is_requested_again or (end is not None and not self._stays(end)):
            self._delete(path)
            return
        carriers = self._carriers_to_repeat(lasting)
        callback = Outcome(
            CALLBACK, token=opening.token, opened=self._rank(opened_at), carriers=carriers
        )
        if end is None or ended_at is None:
            self._record_without_result(path, callback, opened_at, has_carrier=bool(lasting))
            return
        # A courier can respond before the step that sent it the token has ended. The result then ranks after the first
        # such step.
        first_carrier_at = lasting[0] if lasting else 0
        rank = self._rank(max(ended_at, first_carrier_at), after=True)
        result = encode(end, floats=True)
        # While `note_activity` has yet to decide whether this result stays, the callback refuses new ones.
        self._put(path, callback._replace(rank=rank, event=result, is_withheld=bool(carriers)))

    def _record_without_result(
        self, path: str, callback: Outcome, opened_at: int, *, has_carrier: bool
    ) -> None:
        """Store the record of a callback that has no result in this history.

        It ``has_carrier`` if a step that is not executed again may have handed out its token.
        """
        earlier = find(self._txn, self._run, path, CALLBACK)
        # An earlier retry has recorded this very callback. That record stays, with any result in it.
        if earlier is not None and _is_same_token(earlier.token, callback.token):
            callback = earlier._replace(opened=callback.opened)
        # The callback was opened only because the run was ending, and has no such carrier. There is nothing to keep.
        elif not (has_carrier or opened_at in self._ordinary):
            return
        # It was opened before a dropped race ended, so it may have lost that race. A new result would let it win.
        may_have_lost = bool(self._group_ends) and opened_at < self._group_ends[-1]
        # It has a result from an earlier retry, and `note_activity` has yet to decide whether that stays.
        is_result_undecided = bool(callback.event and callback.carriers)
        if may_have_lost or is_result_undecided:
            callback = callback._replace(is_withheld=True)
        self._put(path, callback)

    def _link_carriers(self, path: str) -> None:
        """Add a callback to the `Outcome.carries` of each of its carriers, for `note_activity`."""
        callback = find(self._txn, self._run, path, CALLBACK)
        for carrier in () if callback is None else callback.carriers:
            step = find(self._txn, self._run, carrier, ACTIVITY) or Outcome(ACTIVITY)
            self._put(carrier, step._replace(carries=sorted({*step.carries, path})))
