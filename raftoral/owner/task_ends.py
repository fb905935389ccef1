"""Derives the end of a task from the result of its step, so that one commit stores both.

An activity with ``task=True`` can be started as a run of its own. Raftoral supplies its workflow, which has one step
and returns that step's result (`raftoral.replay.effects.tasks`). Workflow code continues only from committed events, so
the run would take two commits after the activity has returned::

    usual       [ActivityEnded]   the code returns   [RunEnded]
    shortcut    [ActivityEnded, RunEnded]

Since that workflow is our own, its end is known without running it. This module adds the end to the *settlement*, the
command that appends the result. A replay then compares the end as it does any other, so the shortcut is taken only
where the replay is certain to yield the same value.

The run's `RunOwner`, which builds its settlements, is not told of the added end. So if the settlement is refused,
there is nothing to take back: the owner builds the next one from the result alone.
"""

from __future__ import annotations

from dataclasses import replace
from types import NoneType
from typing import TYPE_CHECKING, Any

from raftoral.codec import SMALL_BYTES_MAX
from raftoral.convert import PRIMITIVE_TYPES
from raftoral.machines.records import runs
from raftoral.replay import history
from raftoral.replay.effects.tasks import STEP, Task
from raftoral.replay.rules import RELEASE_2_0
from raftoral.replay.waits import ComputeWait

if TYPE_CHECKING:
    from raftoral.machines.commands import Settle
    from raftoral.owner.core import RunOwner


def with_end(core: RunOwner, settle: Settle, code: object) -> Settle:
    """Append `RunEnded` to a settlement that completes the step of a task. ``code`` is the run's workflow.

    Any other settlement is returned as it is, and so is one whose result a replay would have to convert.
    """
    run, replay = core.run, core.replay
    # Only a task whose code is loaded qualifies. A run that a release before 2.0 has started keeps that release's
    # behaviour (`rules`), which had no shortcut.
    if type(code) is not Task or replay is None or replay.rules.number < RELEASE_2_0.number:
        return settle
    # Only in an undisturbed run is the end sure to follow from the result. A paused or parked run waits before it ends,
    # and a cancelled one may end as cancelled. A run that was restored from a backup, or retried, may first have to be
    # reconciled with what it did earlier.
    if run.status != runs.RUNNING or run.cancel_asked or run.restored or run.retried:
        return settle
    # `waits` has the pending steps by name, and `STEP` is the name of the task's only step.
    wait = replay.waits.get(STEP)
    # The step must be a pending call of an activity (`ComputeWait`), and the run must have no `obstacles`: reasons to
    # stop or to move to another node. A *transactional* activity, which also commits its result in the application's
    # database, takes the usual way too.
    if core.obstacles or type(wait) is not ComputeWait or core.is_transactional(wait):
        return settle
    # The result, if there is one, is the last event. A large one is left alone: it would have to be decoded here, and
    # `RunEnded` would store it a second time in the same log entry.
    if not settle.events or len(settle.events[-1]) > 2 * SMALL_BYTES_MAX:
        return settle
    event = history.decode(settle.events[-1])
    if type(event) is not history.ActivityEnded or not event.ok:
        return settle
    # A replay converts the result to the activity's declared type: 1 may become 1.0 for `-> float`. The end would then
    # differ from ours. So accept only a primitive, such as an int or a str, that is declared as that very type or as
    # `Any`.
    actual = type(event.value)
    declared = replay.rules.hints.result_type(code.activity.function)
    if declared is None:
        declared = NoneType
    if actual not in PRIMITIVE_TYPES or declared not in (actual, Any):
        return settle
    end = history.encode(history.RunEnded("completed", event.value))
    return replace(settle, events=[*settle.events, end])
