"""A live child that its retried parent requests with another input.

The new child has the same id, and the earlier one works with results that the retry has replaced. So the earlier child
is cancelled, whatever its close policy, and the request is resent until that child has ended and can be replaced.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.machines import commands, send_queue
from raftoral.machines.base import refused_result
from raftoral.machines.children import children
from raftoral.machines.runs import lifecycle
from raftoral.machines.starts import starting

if TYPE_CHECKING:
    from raftoral.machines.base import Result
    from raftoral.machines.context import CommandContext
    from raftoral.machines.records.runs import Run


def is_superseded(context: CommandContext, child: Run, start: commands.StartRun) -> bool:
    """Return whether ``start`` must wait to replace a live child."""
    if start.policy not in (commands.RESUME, commands.RESUME_ANEW, commands.RESTART):
        return False
    if not child.live or starting.has_same_input(context, child, start):
        return False
    old, new = children.parent_of(child.parent), children.parent_of(start.parent)
    is_later = old is not None and new is not None and old.asked < new.asked
    # With `must_exist` the parent's call is the same, and only the defaults of another version can differ.
    is_unwanted = child.cancel_asked or not start.must_exist
    return is_later and is_unwanted and not starting.is_of_earlier_run(child, start)


def cancel(context: CommandContext, child: Run) -> Result:
    """Cancel a superseded child once, and return the temporary refusal of the start that replaces it."""
    if not child.cancel_asked:
        lifecycle.cancel(context, commands.Cancel(child.id, send_queue.CLOSED))
    return refused_result("unavailable", f"run {child.id} is still being cancelled")
