"""Words the reason for which a run is blocked after its database has lost one of its commits.

A failover loses the debit that transfer-7 has committed, so `raftoral.runtime.transactions.row_guard` does not let the
credit start. The run is *parked*: it does nothing more until an operator steps in. The operator has up to four choices,
which the reason lists with their commands:

- drop the run, with `terminate`;
- do the lost steps again, with `terminate` and `fork`;
- undo (*compensate*) only the steps that are not lost: `cancel` starts the undoing, and a `skip` for each lost step
  keeps it from refunding a debit that no longer exists;
- redo the debit by hand, insert its row, and `resume`.

Operators copy these commands, so each must be safe as it is printed. A choice that is not safe for a run is left out.
"""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING, Final

from raftoral.interface.explanations import step_names
from raftoral.replay.effects.sagas import UNDO
from raftoral.replay.transactional import NOT_ATTEMPTED

if TYPE_CHECKING:
    from collections.abc import Container

    from raftoral.machines.records.runs import Run
    from raftoral.replay.transactional import Loss

SKIPS_SHOWN: Final = 3
"""The most commands that the choice to compensate lists at a time, counting its `cancel`."""


def loss_reason(run: Run, path: str, loss: Loss, skipped: Container[str], *, may_fork: bool) -> str:
    """Return why the step at ``path`` is not attempted.

    ``loss`` has the lost ``steps``, each with its run and its position in that run's history. ``loss.insert`` is the
    SQL that marks the first of them as redone by hand.

    ``skipped`` has the steps whose compensation an operator has skipped already. ``may_fork`` says that a fork, a new
    run with a copy of the history, would repeat only lost work.
    """
    first, run_id = loss.steps[0], shlex.quote(run.id)
    choices = [f"To drop the run, use `raftoral terminate {run_id}`, which compensates nothing."]
    # A child's id starts with that of its top-level run, and a slash.
    if (top_level := run.id.partition("/")[0]) != run.id:
        choices.append(
            f"But if a parent waits for it, first use `raftoral terminate {shlex.quote(top_level)}`, or that parent "
            "would handle its end as a failure."
        )
    if may_fork:
        choices.append(
            f"To do the lost steps again, follow that with `raftoral fork {run_id} --at {first.position}`, and send "
            "the run's later signals to the fork."
        )
    if undoing := _undoing_choice(run, path, loss, skipped):
        choices.append(undoing)
    paths = [each.path for each in loss.steps if each.run_id == first.run_id]
    whose = f"this run's committed {step_names(paths)}"
    # The lost step belongs to a child of this run, or to a further descendant.
    if first.run_id != run.id:
        whose = f"the committed {step_names(paths)} of run {first.run_id}, whose result this run has got"
    return (
        f"{NOT_ATTEMPTED}the database {loss.database} has lost the SQL of {whose}. "
        f"A plain `raftoral resume` parks the run again. {' '.join(choices)} "
        f"If you have redone `{first.path}` by hand, execute {loss.insert}; and then `raftoral resume {run_id}`"
    )


def _undoing_choice(run: Run, path: str, loss: Loss, skipped: Container[str]) -> str:
    """Return how to compensate only the steps that are not lost; empty if that does not apply."""
    # A skip in this run cannot make up for a child's lost step, or for a lost compensation. The path of a compensation
    # is `UNDO` and that of its step, as in `undo/debit`.
    if any(each.run_id != run.id or each.path.startswith(UNDO) for each in loss.steps):
        return ""
    run_id = shlex.quote(run.id)
    unskipped = [each.path for each in loss.steps if each.path not in skipped]
    commands = [f"`raftoral skip {run_id} {shlex.quote(UNDO + each)}`" for each in unskipped]
    # A run that is compensating already needs no cancellation.
    if not (path.startswith(UNDO) or run.cancel_asked):
        commands.insert(0, f"`raftoral cancel {run_id}`")
    if not commands:
        return ""
    choice = f"To compensate only the steps that are not lost, use {', then '.join(commands[:SKIPS_SHOWN])}"
    if len(commands) > SKIPS_SHOWN:
        return f"{choice}. It then parks again, and this reason has the next skips."
    return f"{choice}."
