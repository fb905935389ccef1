"""Tracks the bugs in a run's code, and keeps the clean-up after a bug from running.

A *bug* is an exception that the workflow has not declared. It does not fail the run, but *parks* it: the run is blocked
until corrected code replays its history, and then continues. A `finally` block would spoil that::

    yield from Compute("lock", lock, room)
    try:
        guest = booking["geust"]                        # KeyError
        yield from Compute("book", book, room, guest)
    finally:
        yield from Compute("unlock", unlock, room)

Python runs the `finally` before the error leaves the generator. If ``unlock`` were executed and recorded, the corrected
code would yield ``book`` where the history has ``unlock``, and could not replay.

So the bug is reported as soon as the `finally` yields ``unlock``, its first *effect* (a request to the engine),
provided that no `except` further out can catch the error. `raftoral.replay.bytecode.escapes` finds that out. The
clean-up is then *withheld*: the node that executes the run, its *owner*, parks the run, and neither starts nor records
``unlock``.

Only the owner holds back. The generator accepts the result of ``unlock`` like any other, so a history that already has
that step still replays. Withheld clean-up is *released*, and runs after all, in two cases: the history turns out to
have some of it, or the run is cancelled.

A *slip* is a misuse of the API that Raftoral detects while the code runs, such as a direct call of an activity
(`raftoral.replay.slips.reporting`). It is raised as `UsageError`, and counts as a bug even if the code catches it.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from raftoral.replay.bytecode.escapes import bug_in_flight
from raftoral.replay.display.text import CLEANUP_HAS_RUN, CLEANUP_WAITS
from raftoral.replay.effects.sagas import Broken
from raftoral.replay.pending_events import PendingEvents
from raftoral.replay.rules import CURRENT
from raftoral.replay.waits import CallbackWait

if TYPE_CHECKING:
    from raftoral.errors import UsageError
    from raftoral.replay.joins import Branch
    from raftoral.replay.scheduler import Body
    from raftoral.replay.waits import Wait

_DESCRIPTION_MAX: Final = 1_900
"""How much of a bug's description fits into a stored reason, before the words on its clean-up."""


@dataclass(slots=True)
class _Unwinding:
    """The clean-up of one branch after the bug ``error``.

    A *branch* is one generator of the run: the workflow's function, or one of the concurrent parts that it has opened.

    - ``since``: when the clean-up began, as the position in the history of the last event that had resumed the code.
    - ``withheld_from``: the sequence number of the clean-up's first event, or 0 if the clean-up is not withheld. The
      events that the code yields are numbered from 1.
    - ``cancel``: the reason of the cancellation that has released the clean-up, if one has.
    """

    error: BaseException
    since: int
    withheld_from: int = 0
    cancel: str | None = None


class BugTracker:
    """The base class of `raftoral.replay.scheduler.Scheduler` that knows which branches have a bug.

    A *wait* is a pending step, and its *path* names it within the run. ``body`` is the started workflow. ``rules`` say
    how the release that started the run behaved, which a replay must repeat.
    """

    __slots__ = ("_branch_of", "_pending", "_slips", "_unwindings", "body", "bugs", "rules")

    def __init__(self) -> None:
        self.rules = CURRENT
        self.body: Body | None = None
        self.bugs: dict[Branch, tuple[str, BaseException]] = {}
        """The branches that a bug has stopped, each with a description and the exception."""
        self._pending = PendingEvents()
        """The events that the code has yielded and that are not committed yet. Each has a sequence number, from 1."""
        self._branch_of: dict[str, Branch] = {}
        """The branch that has yielded each step, by the step's path."""
        self._unwindings: dict[Branch, _Unwinding] = {}
        """The branches that are running clean-up code after a bug, or have run it."""
        self._slips: list[UsageError] = []
        """The slips that the code has raised since its last effect. `current.raised_slips` gives the code this list."""

    def is_bug(self, error: BaseException) -> bool:
        """Return whether ``error`` is a bug in the workflow, rather than raised on purpose."""
        if self._slips:
            # A handler may have turned the slip into a declared error, which would fail the run and undo its steps.
            return True
        # `body.bug` describes a bug, and is empty for a declared error. In runs of release 0.1.0, no error is a bug.
        return self.rules.parks_on_bug and self.body is not None and bool(self.body.bug(error))

    def is_withheld(self, wait: Wait) -> bool:
        """Return whether a wait follows a bug whose clean-up is withheld, so that no owner has acted on it."""
        branch = self._branch_of.get(wait.path)
        # Nothing is withheld, or no branch has yielded this step. Nor does a `CallbackWait` count: it stands for a
        # callback that is already open, so that whoever has its token can complete it.
        if not self._pending.withheld_from or branch is None or isinstance(wait, CallbackWait):
            return False
        # Suppose that the clean-up began after event 7 of the history. Another branch that has waited for `charge`
        # since event 5 goes on. But a wait that began after event 7 or later is withheld, in whichever branch.
        since = branch.blocked_since
        return any(each.withheld_from and each.since <= since for each in self._unwindings.values())

    @property
    def cancel_to_repeat(self) -> str | None:
        """The reason of a cancellation that must be repeated to end the run's bugs; None if there is none.

        An operator cancels the run in the module's example. That releases ``unlock``. But when the `finally` ends, the
        `KeyError` continues, and stops the branch again. The operator should not have to cancel twice, so the owner
        repeats the cancellation if every remaining bug has come back in this way.
        """
        reason = None
        for branch, (_, error) in self.bugs.items():
            unwinding = self._unwindings.get(branch)
            if unwinding is None or unwinding.error is not error or unwinding.cancel is None:
                return None
            reason = unwinding.cancel
        return reason

    def has_cleaned_up(self, branch: Branch) -> bool:
        """Return whether one of the `bugs` has passed through clean-up code, which has run."""
        unwinding = self._unwindings.get(branch)
        if unwinding is None or unwinding.withheld_from:
            return False
        _, error = self.bugs[branch]
        return unwinding.error is error

    def _suspend_on_bug(self, branch: Branch, error: BaseException) -> None:
        """Suspend a branch at a bug in its code. Only a cancellation can resume it."""
        # `Broken` is what a branch is blocked on after a bug.
        branch.blocked = Broken(error)
        self._report_bug(branch, error)

    def _take_slip(self) -> UsageError:
        """Return the first slip that the code has raised since its last effect, and forget them all."""
        slip = self._slips[0]
        self._slips.clear()
        return slip

    def _stop_at_caught_slip(self, branch: Branch, outcome: object) -> bool:
        """Suspend a branch whose code has caught a slip, and return True.

        Return False if the slip is still propagating, and so will stop the branch like any other bug. ``outcome`` is
        the effect that the code has yielded after the slip, or the error that it has ended with.
        """
        assert self.body is not None
        slip = self._take_slip()
        # The slip has left the generator, or has reached a saga: a block that undoes its steps if it fails, and that
        # yields `Broken` at a bug.
        if outcome is slip or (isinstance(outcome, Broken) and outcome.error is slip):
            stops_anyway = self.is_bug(slip)
        # A generator has a frame until it ends. This one may have yielded in a `finally` that the slip passes through.
        elif getattr(branch.generator, "gi_frame", None) is not None:
            error, escapes = bug_in_flight(branch.generator, self.is_bug)
            stops_anyway = (error, escapes) == (slip, True)
        else:
            # The generator has ended in another way, so it has caught the slip.
            stops_anyway = False
        if stops_anyway:
            return False
        branch.blocked = Broken(slip)
        description = self.body.bug(slip, branch.generator) or str(slip)
        self.bugs[branch] = description, slip
        return True

    def _report_bug(self, branch: Branch, error: BaseException) -> None:
        """Add a branch to `bugs`, with a description that says whether the bug's clean-up has run."""
        assert self.body is not None
        text, unwinding = self.body.bug(error, branch.generator), self._unwindings.get(branch)
        if unwinding is not None and unwinding.error is error:
            text = text[:_DESCRIPTION_MAX]
            text += CLEANUP_WAITS if unwinding.withheld_from else CLEANUP_HAS_RUN
        self.bugs[branch] = text, error

    def _check_for_bug(self, branch: Branch, *, is_unwinding: bool) -> None:
        """Withhold the effect that a branch has just yielded, if it is clean-up after a bug that nothing can handle.

        ``is_unwinding`` says that the branch is in clean-up code, such as a `finally`, while an exception propagates.

        This also keeps the branch's record in `_unwindings`. In the module's example, ``unlock`` creates the record. A
        second effect of that `finally` leaves it as it is. The first effect outside the `finally`, or the end of the
        branch, removes it.
        """
        assert self.body is not None
        # `error` is the bug that the branch is cleaning up after, if any. `escapes` says that no handler can catch it.
        # For Python, that is read from the bytecode. Raftoral's own workflow language keeps track of both itself.
        if not is_unwinding:
            error, escapes = None, False
        elif self.body.is_python:
            error, escapes = bug_in_flight(branch.generator, self.is_bug)
        else:
            error, escapes = branch.scopes.bug_in_flight
        # The number that this effect's event will get.
        withheld_from = self._pending.sequence + 1
        # An earlier effect of this branch was clean-up after a bug.
        if (earlier := self._unwindings.get(branch)) is not None:
            if not escapes:
                # No bug is bound to stop the branch any more, as when the `finally` has raised a declared error in its
                # place. So there is no reason to withhold anything.
                self._release_cleanup(branch)
            # The branch is still in that clean-up, and no other bug escapes from it. Keep the record as it is.
            if is_unwinding and (earlier.error is error or not escapes):
                return
            # The branch has left that clean-up, or the clean-up has a bug of its own. In the second case, a new record
            # replaces the old one below, and the events that were withheld stay so.
            withheld_from = self._unwindings.pop(branch).withheld_from or withheld_from
        # The branch is not cleaning up after a bug.
        if error is None:
            return
        # Note the clean-up even if a handler may catch the bug. It then runs, and a later report can say so.
        unwinding = self._unwindings[branch] = _Unwinding(error, self._pending.last_input)
        if escapes:
            unwinding.withheld_from = withheld_from
            # If events are withheld already, their earlier number stays in force.
            self._pending.withheld_from = self._pending.withheld_from or withheld_from
            self._report_bug(branch, error)

    def _release_cleanup(self, branch: Branch, *, cancel: str | None = None) -> None:
        """Stop withholding a branch's clean-up: the history has some of it, or the run is cancelled for this reason."""
        # A compensation, which undoes a step of a saga, runs in a branch of its own. The bug is in the branch that has
        # requested it, its `caller`.
        branch = branch.caller or branch
        unwinding = self._unwindings.get(branch)
        if unwinding is None or not unwinding.withheld_from:
            return
        unwinding.withheld_from, unwinding.cancel = 0, cancel
        # Events stay withheld from the earliest clean-up that another branch still has.
        withheld = filter(None, (each.withheld_from for each in self._unwindings.values()))
        self._pending.withheld_from = min(withheld, default=0)
        # A branch that waits in its `finally` may continue, so it no longer counts as stopped. One that is `Broken`
        # stays stopped. If that is by this bug, its description must stop saying that the clean-up waits.
        if not isinstance(branch.blocked, Broken):
            self.bugs.pop(branch, None)
        elif branch.blocked.error is unwinding.error:
            self._report_bug(branch, unwinding.error)

    def _release_if_recorded(self, branch: Branch) -> None:
        """Release a branch's clean-up if the history has recorded it.

        Suppose that the history of the module's example already has ``unlock``. A replay withholds that step at first,
        and then finds that the history's next event belongs to this branch. That event must match the branch's oldest
        uncommitted one, whose sequence number is ``uncommitted[0]``. If that is withheld, the clean-up has run before.
        """
        unwinding = self._unwindings.get(branch)
        if (
            unwinding is not None
            and branch.uncommitted
            and branch.uncommitted[0] >= unwinding.withheld_from
        ):
            self._release_cleanup(branch)
