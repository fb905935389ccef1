"""Finds out whether a run can continue as new on another version now, later or never.

A subscription loops for years: it bills, sleeps for a month, and continues as new when its call of `HistoryIsLong`
returns true. Version 2 has other steps, so it cannot replay the run's history, and a plain migration fails. `raftoral
migrate --as-new` makes the run continue as new instead, which starts an empty history on version 2:

    now     The run has only waited since its last `HistoryIsLong`, so no work is dropped if that call is taken
            to have been true. One command ends the old history and starts the new one.
    later   It has done more, or something else prevents that. `make_continue` marks the run, so that its next
            `HistoryIsLong` is true.
    never   For example, the run is being cancelled, or version 2 rejects its input. The caller gets `RunConflict`.

The decision comes from *trials*: replays on the old and the new code that change nothing. The caller, in
`version_changes`, keeps the run from advancing meanwhile, and proposes the events that `Continuation.prepare` returns.
"""

from __future__ import annotations

from asyncio import Future
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from raftoral.errors import RaftoralError, RunConflict, Unavailable
from raftoral.interface.views import MoveView
from raftoral.machines.base import is_refused
from raftoral.machines.children import children
from raftoral.machines.commands import MarkRun
from raftoral.machines.queues import queued_runs
from raftoral.machines.records import park_kinds, runs
from raftoral.machines.runs import open_updates
from raftoral.owner import stalls
from raftoral.owner.settlements import SETTLE_BYTES_MAX
from raftoral.replay.checking import idle_loops
from raftoral.replay.checking.compatibility import Move
from raftoral.replay.history import ContinuedAsNew, encode
from raftoral.replay.waits import CallbackWait
from raftoral.runtime.execution.replays import trial_inputs
from raftoral.runtime.execution.replays.decryption import plain_history
from raftoral.runtime.execution.replays.reused_steps import histories_to_reuse
from raftoral.runtime.execution.replays.trials import CannotTell

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.kv import Reader
    from raftoral.machines.base import Result
    from raftoral.registry.definition import Definition
    from raftoral.runtime.execution.driver.driver import CachedRun
    from raftoral.runtime.execution.driver.port import Port
    from raftoral.runtime.execution.replays.trials import Trials

LISTED_MAX: Final = 200
"""How many children, callbacks and updates a `MoveView` names, of each kind."""


class Continuation:
    """Finds out how the run ``cached`` can move to the version ``new``.

    ``cached`` is the run's state in this node's memory, and ``port`` is the link to its Raft group. ``reader`` returns
    the current state of that group, which may change during each ``await``.
    """

    def __init__(
        self,
        port: Port,
        trials: Trials,
        reader: Callable[[], Reader],
        cached: CachedRun,
        new: Definition,
    ) -> None:
        self._port, self._trials, self._reader = port, trials, reader
        self._cached, self._run, self._new = cached, cached.core.run, new
        self._sealer = port.sealer() if self._run.encrypted else None
        """What encrypts and decrypts the run's values, if it is encrypted."""
        self._stays = f"run {self._run.id} stays on version {self._run.version}"

    async def prepare(self) -> tuple[MoveView, list[bytes]]:
        """Return what would happen, and the events that move the run now; none if it can only move later.

        The first event ends the old history, and the others follow the start of the new one. Raises `RunConflict` if
        the run can never move.
        """
        run, own = self._run, self._movable_version()
        try:
            history = plain_history(self._reader(), self._cached)
            # The plan says whether the run has only waited since its last `HistoryIsLong`, and has its pending steps
            # (`waits`).
            plan = await self._trials.plan_continuation(run.id, own, history)
            if plan.refusal:
                raise self._refusal(plan.refusal)
            why_later, events = await self._moving_events(plan, own)
        except CannotTell as error:
            # A trial has failed, or the new code does not fit. `quoting` adds the reason as a separate part of the
            # message, because it may contain the run's values.
            raise RunConflict(self._stays).quoting(str(error)) from None
        view = self._open_work(plan)
        if why_later:
            view = replace(view, when="next", reason=why_later)
        return view, events

    def _movable_version(self) -> Definition:
        """Return the run's current version. Raises `RunConflict` if it is clear without a trial that it cannot move."""
        run, own, new = self._run, self._cached.definition, self._new
        # The target must be the version that a new run with this id would get.
        for_new_runs, _read_at = self._port.newest(run)
        if for_new_runs != new:
            activate = f"raftoral versions activate {new.name}@{new.version}"
            raise self._refusal(f"a new run with its id would not take {new}; use `{activate}`")
        # A *parked* run is blocked until an operator acts, as after a bug in its code. A run may also be parked only
        # until it is resumed, as after a restore from a backup, and that is no obstacle.
        is_stuck = (
            run.status == runs.PARKED
            and park_kinds.of_reason(run) not in park_kinds.AWAITING_RESUME
        )
        # Without `own`, the definition of the run's current version, there can be no trial on the old code.
        if own is None or is_stuck or run.cancel_asked:
            parked = (
                "it is parked; migrate it without --as-new, or first fix the code of its version"
            )
            raise self._refusal("it is being cancelled" if run.cancel_asked else parked)
        # `missing` says what this node lacks to run a version's code.
        if missing := self._trials.loader.missing(new) or self._trials.loader.missing(own):
            raise self._refusal(missing)
        return own

    def _refusal(self, why: str) -> Exception:
        """Return the error for a run that can never move. ``why`` must quote none of its values."""
        return RunConflict(f"{self._stays}: {why}").quoting("")

    async def _moving_events(
        self, plan: idle_loops.Plan, own: Definition
    ) -> tuple[str, list[bytes]]:
        """Return (why the run can only move later, []), or else ("", the events that move it now).

        ``own`` is the run's current version.
        """
        run, new = self._run, self._new
        # `started` would be the first event of the new history, with the input that the old code passes on. It is None
        # if the trial has found no such input yet.
        if plan.started is None:
            return plan.why_later, []
        start = [encode(plan.started, floats=True)]
        unread = trial_inputs.unread_messages(self._sealer, self._reader, run)
        # Check that the new code accepts that input, and the messages that the run has not read yet. Do so even if the
        # move must wait, so that a run is not marked for a version that would reject it.
        verdict = await self._trials.check(
            Move(run.id, start), new, own, replays_own=False, messages=unread, is_new_input=True
        )
        if not verdict.fits:
            raise CannotTell(verdict.reason)
        if why_later := plan.why_later or self._why_not_idle(plan):
            return why_later, []
        # Even a warning refuses the move, such as one about a message that the new code would leave unread.
        if verdict.warnings:
            raise self._refusal(verdict.warnings[0])
        return await self._events_for_now(
            plan, start, ContinuedAsNew(plan.started.input, migrated=True)
        )

    async def _events_for_now(
        self, plan: idle_loops.Plan, start: list[bytes], last: ContinuedAsNew
    ) -> tuple[str, list[bytes]]:
        """Like `_moving_events`, for a run that has only waited, and whose input the new code accepts.

        ``last`` ends the old history, and ``start`` begins the new one. If the run is sleeping, further events carry
        its timer over, so that the subscription's month does not start again.
        """
        run, new = self._run, self._new
        # If the group's clock was set back, the times in the old history are this far ahead, and so is the timer's.
        clock_ahead_ms = runs.clock_ahead(self._reader(), run)
        first_events = await self._trials.inspect(
            run.id,
            new,
            start,
            lambda replay: idle_loops.first_events(replay, plan.waits, clock_ahead_ms),
        )
        if first_events is None:
            return (
                "a timer has started, and the new code does not start with exactly one of that length",
                [],
            )
        events = [encode(each, floats=True) for each in (last, *first_events)]
        if run.encrypted or self._port.encrypts_all():
            # Encrypt the events. The variables by which operators search for runs may stay in plaintext.
            searched = self._trials.loader.search(new)
            events = [await self._port.sealer().seal_event(each, searched) for each in events]
        if sum(map(len, events)) > SETTLE_BYTES_MAX:
            return "its input and first checkpoints are too large for one log entry", []
        return "", events

    def _why_not_idle(self, plan: idle_loops.Plan) -> str:
        """Return the reasons for a later move that the history does not show."""
        reader, run, now = self._reader(), self._run, self._cached.core.now()
        if queued_runs.lacks_permit(run):
            return "it waits in its queue"
        # An operator's retry cuts the end off a history, and the run then repeats those steps with their idempotency
        # keys. Continuing as new would change the keys. So wait while there are earlier steps to reuse, or while a
        # pending step is due, since the run may then still be on its way to them.
        is_retracing = run.retried and (
            any(histories_to_reuse(reader, run))
            or any(stalls.is_due(each, reader, run.id, now) for each in plan.waits)
        )
        return "it has yet to repeat what its retry has dropped" if is_retracing else ""

    def _open_work(self, plan: idle_loops.Plan) -> MoveView:
        """Return the view of a move now, with the children, callbacks and updates that it would end."""
        reader, run_id = self._reader(), self._run.id
        # A child ends with its parent's history, unless its `close` policy is to abandon it. A *callback* is a step
        # that waits for an outside system to report a result, and an *update* is a request that awaits the run's
        # response.
        open_children = (child for _, child in children.open_children(reader, run_id))
        callbacks = (each for each in plan.waits if isinstance(each, CallbackWait))
        child_ids = [str(each.id) for each in open_children if each.close != "abandon"]
        callback_paths = [each.path for each in callbacks if not each.abandoned]
        return MoveView(
            "now",
            children=child_ids[:LISTED_MAX],
            callbacks=callback_paths[:LISTED_MAX],
            open_updates=open_updates.describe(reader, run_id)[:LISTED_MAX],
        )


async def make_continue(port: Port, run: runs.Run) -> None:
    """Mark a run so that its next `HistoryIsLong` is true.

    Raises `Unavailable` if the run has meanwhile changed its version, or started a new history.
    """
    done: Future[Result | RaftoralError] = Future()
    command = MarkRun(run.id, run.generation, run.version, mark="must_continue", value=True)
    # The future is done already if the caller was cancelled meanwhile.
    port.submit(command.encode(), lambda each: None if done.done() else done.set_result(each))
    if isinstance(response := await done, RaftoralError):
        raise response
    if is_refused(response):
        raise Unavailable(f"run {run.id} has just changed; try again")
