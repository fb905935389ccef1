"""Keeps a restored run from building on steps that were compensated after its backup.

A *saga* is a block of steps that, if it fails or is cancelled, undoes the finished ones by their *compensations*.

The *lost cluster* is the one from which the backup came. The application's database has all that it committed:

    09:00   Backup. A transfer has committed its debit.
    09:30   The transfer is cancelled, and its saga refunds the debit.
    11:00   Restore. The cancellation is gone, so the run would credit money that has been refunded.

Each transactional step that has ended has a *row* in the database, with its result or with a *bar*, which records its
failure. So before a restored run continues, *probes* look for the rows of its compensations. A probe is a call of an
activity that only reads such a row.

If one is found, the run is *parked* (blocked for an operator), with one exception. A saga that failed at a bar fails
there again, and then finds its compensations done. So a run continues if it is on its way to a bar, through steps that
all have rows. Compensating automatically instead would be wrong if the lost cluster had retried the run.

`raftoral.runtime.transactions.restored_paths` handles the other ways in which a restored run can diverge.

A *wait* is the record of one step in a replay, and its *path* names the step. The compensation of ``debit`` has the
path ``undo/debit`` (`UNDO`).
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from raftoral.replay.activity.context import Pulse
from raftoral.replay.calls.packing import call_bytes
from raftoral.replay.effects import Work
from raftoral.replay.effects.compute import Compute
from raftoral.replay.effects.sagas import KEPT, OPEN, UNDO
from raftoral.replay.history import is_child
from raftoral.replay.transactional import FIND, FIND_BAR, HAS_BAR, HAS_RESULT
from raftoral.replay.waits import ComputeWait, WorkWait

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.ids import RunId
    from raftoral.replay.effects.sagas import Compensate
    from raftoral.replay.interpreter import Replay
    from raftoral.runtime.execution.driver.driver import CachedRun
    from raftoral.runtime.execution.driver.fences import Fences

KEPT_MAX: Final = 1_000
"""How many steps of completed sagas are looked up after a run is loaded. Earlier owners have looked up the others."""

_NO_ROW: Final = ""
"""The response of a probe that has found nothing."""

_STILL_PROBING: Final = ""
"""Stands in place of a reason to park while a probe is in flight."""

_CANCEL: Final = "Cancel the run to finish compensating, which skips any code after the saga"
_TERMINATE: Final = (
    "Terminate the run, and compensate its other steps by hand where that is missing"
)


@dataclass(slots=True)
class Findings:
    """What the tables have said about one run since it was last resumed."""

    resumed_at: int
    rows: dict[tuple[str, str, str], str | None] = field(default_factory=dict)
    """The response of each probe, by its kind, activity and path: `HAS_RESULT`, `HAS_BAR`, or "" for no row. None while
    the probe is in flight."""


class RestoredSagas:
    """Checks the sagas of the restored runs of one group."""

    def __init__(self, fences: Fences, on_progress: Callable[[list[RunId]], None]) -> None:
        """``fences`` sends the probes. ``on_progress`` has a run checked again when a probe has responded."""
        self._fences = fences
        self._on_progress = on_progress

    def reason_to_withhold(self, cached: CachedRun, replay: Replay) -> str | None:
        """Return None if a run may continue, "" while probes are in flight, and else the reason to park it."""
        # `cached` is what this node keeps in memory for the run. `compensable` has the run's finished steps that have a
        # compensation, by path. We remove those that need no more look-ups.
        steps, run = replay.compensable, cached.core.run
        assert steps is not None, "the replay of a restored run collects them"
        # An operator may have changed rows before a resume, so look again after one.
        if cached.findings is None or cached.findings.resumed_at != run.resumed_at:
            cached.findings = Findings(run.resumed_at)
        steps = replay.compensable = _steps_to_look_up(steps, is_cancelled=run.cancel_asked)
        waits = _pending_calls(replay)
        # A pending step that has a compensation is looked up in advance. After its end it may be too late: the code may
        # at once request a child run, and that request cannot be withdrawn. `calls` maps each path to the arguments of
        # its probe.
        calls = {
            wait.path: self._calls(wait, undo=None) for wait in waits if wait.effect.options.undo
        }
        calls |= {path: self._calls(step, undo) for path, (step, undo) in steps.items()}
        # A `FIND` probe reads one row, here that of each compensation.
        rows = {
            path: self._probe(cached, FIND, called, subject)
            for path, (called, subject) in calls.items()
        }
        if None in rows.values():
            return _STILL_PROBING
        # These steps were not compensated, and need no further look-up.
        for path in [path for path in steps if rows[path] != HAS_RESULT]:
            del steps[path]
        # The lost cluster has compensated the remaining steps. If the saga of one has completed in this cluster, it is
        # too late to cancel the run: a completed saga compensates nothing.
        for path, (_, undo) in steps.items():
            if undo.state == KEPT:
                return _reason(path, f"its saga has now completed. {_TERMINATE}")
        undone = next((path for path, row in rows.items() if row == HAS_RESULT), None)
        if undone is None:
            return None
        # The lost cluster has compensated the step `undone`. The run may continue only if it will fail as it did there,
        # since it then reaches the same compensations, and finds them done.
        repeats = self._repeats_failure(cached, waits, *calls[undone])
        if repeats:
            return None
        if repeats is None:
            return _STILL_PROBING
        # If the code has already requested a child, in an event that is not committed yet, a cancellation would not
        # withdraw that request. So advise terminating the run.
        advice = _TERMINATE if any(map(is_child, replay.uncommitted)) else _CANCEL
        return _reason(undone, f"the run would now continue as if it held. {advice}")

    def _repeats_failure(
        self, cached: CachedRun, waits: list[ComputeWait], called: ComputeWait, subject: ComputeWait
    ) -> bool | None:
        """Return whether a run is on its way to a bar, through steps that have rows; None during probes.

        ``waits`` are its pending steps. ``called`` and ``subject`` are from `_calls`, for a compensated step.
        """
        transactional = filter(self._fences.is_transactional, waits)
        rows = {self._probe(cached, FIND, called=each, subject=each) for each in transactional}
        # If the lost cluster has completed all these steps, the failure came later. `FIND_BAR` looks for a bar of any
        # step of the run or of its descendants. Skip that if an operator has retried the run: a retry makes earlier
        # bars void, and the probe cannot tell which bars of descendants are from before it.
        if rows <= {HAS_RESULT} and not cached.core.run.retried:
            rows.add(self._probe(cached, FIND_BAR, called, subject))
        if None in rows:
            return None
        # A pending step without a row would do new work, so the run would not simply repeat its failure.
        return HAS_BAR in rows and _NO_ROW not in rows

    def _calls(self, step: WorkWait, undo: Compensate | None) -> tuple[ComputeWait, ComputeWait]:
        """Return ``(called, subject)`` for a probe of the compensation ``undo`` of a step.

        ``subject`` stands for the compensation, whose row is wanted. ``called`` is the step whose activity the probe
        calls to reach the table. That is the compensation too, unless it is not transactional, or not known yet because
        the step is pending. Then it is the step itself.
        """
        effect = undo.compensation if undo else step.effect
        assert isinstance(effect, Work), "a step that succeeded is not in doubt"
        # Build the waits that the probe needs, as if the compensation were pending. A probe takes only calls of
        # activities (`Compute`). But the compensation or the step may be a message to another run. That is wrapped as
        # such a call, which then counts as not transactional.
        effect = Compute.of(effect.key, effect.call, effect.options)
        if not isinstance(step, ComputeWait):
            step = ComputeWait(step.path, Compute.of(None, step.effect.call), step.call)
        call = call_bytes(effect, step.rules)
        compensation = ComputeWait(UNDO + step.path, effect, call, rules=step.rules)
        called = compensation if self._fences.is_transactional(compensation) else step
        return called, compensation

    def _probe(
        self, cached: CachedRun, kind: str, called: ComputeWait, subject: ComputeWait
    ) -> str | None:
        """Return the response to a probe for ``subject``, or None while it is in flight. The first call starts it."""
        assert cached.findings is not None
        rows, key = cached.findings.rows, (kind, called.effect.call.activity, subject.path)

        def on_response(row: str) -> None:
            rows[key] = row
            self._on_progress([cached.id])

        if key not in rows:
            # An activity that is not transactional has no row, and needs no probe.
            rows[key] = None if self._fences.is_transactional(called) else _NO_ROW
            if rows[key] is None:
                # The context that an attempt of the compensation would get, from which its row's key follows. The
                # `Pulse` is an attempt's state of heartbeat and cancellation.
                context = cached.core.context(subject, Pulse())
                self._fences.find(cached, kind, called, context, on_response)
        return rows[key]


def _steps_to_look_up(
    steps: dict[str, tuple[WorkWait, Compensate]], *, is_cancelled: bool
) -> dict[str, tuple[WorkWait, Compensate]]:
    """Return those of a run's finished steps, each with its compensation, whose rows must be read.

    A compensation's state is `OPEN` while its saga runs, and `KEPT` once the saga has completed. The open sagas of a
    cancelled run need no look-up, since it will compensate them anyway.
    """
    pairs = steps.values()
    kept = [(step, undo) for step, undo in pairs if undo.state == KEPT][-KEPT_MAX:]
    opened = [(step, undo) for step, undo in pairs if undo.state == OPEN and not is_cancelled]
    return {step.path: (step, undo) for step, undo in (*kept, *opened)}


def _pending_calls(replay: Replay) -> list[ComputeWait]:
    """Return the pending calls of activities, except compensations and those that are being cancelled."""
    return [
        wait
        for wait in replay.waits.values()
        if isinstance(wait, ComputeWait) and not (wait.cancelling or wait.path.startswith(UNDO))
    ]


def _reason(path: str, advice: str) -> str:
    """Return the message for the operator of a parked run."""
    return (
        f"the cluster was restored, and the lost one has compensated step `{path}`; {advice}. Or redo that step by "
        f"hand, delete this run's row `{UNDO}{path}` from the table of results, and resume the run"
    )
