"""Cancels a live child that its retried parent calls again with another input.

An order has started the child ``ship(warehouse="north")``, and fails while that child is still live. After a retry, its
code arrives at ``ship(warehouse="south")``. The new child has the same id as the old one, which is working with results
that the retry has replaced.

So the old child is cancelled, even if its parent had chosen to leave it running. The new start is refused for now, and
the parent's group resends it until the old child has ended and can be replaced (`child_retries`).
The child's own group does the cancelling. A cancellation from the parent's group could be delivered twice, and hit the
new child.

A retry normally keeps the parent's request for a child, and with it the input. The input can still change in two ways.
A retry that an earlier release has made may have dropped that request. Or another version of the child may have other
defaults for its parameters.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.machines import commands, send_queue
from raftoral.machines.base import refused_result
from raftoral.machines.children import children
from raftoral.machines.runs import lifecycle
from raftoral.machines.starts import id_conflicts

if TYPE_CHECKING:
    from raftoral.machines.base import Result
    from raftoral.machines.context import CommandContext
    from raftoral.machines.records.runs import Run


def is_superseded(context: CommandContext, child: Run, start: commands.StartRun) -> bool:
    """Return whether ``start`` replaces the live ``child``, which must therefore be cancelled first."""
    # A start's policy says what to do if its id is in use. These three continue the existing child or start it again,
    # and only a retried parent sends them.
    if start.policy not in (commands.RESUME, commands.RESUME_ANEW, commands.RESTART):
        return False
    if not child.live or id_conflicts.has_same_input(context, child, start):
        return False
    # Which request of the parent has started the live child, and which one this start comes from.
    old, new = children.parent_of(child.parent), children.parent_of(start.parent)
    # `asked` is the log index of a request. A late copy of an older request must not cancel the newer child.
    is_later = old is not None and new is not None and old.asked < new.asked
    # `must_exist` is set if the parent makes the same call as before its retry. The inputs then differ only because
    # another version has other defaults, which is no reason to cancel the child. But if the child is being cancelled
    # anyway (`cancel_asked`), the start must wait for its end.
    is_unwanted = child.cancel_asked or not start.must_exist
    # The child may also belong to an earlier, purged run with the parent's id. This parent must not cancel that one.
    return is_later and is_unwanted and not id_conflicts.is_of_earlier_run(child, start)


def cancel(context: CommandContext, child: Run) -> Result:
    """Cancel a superseded child once, and return the temporary refusal of the start that replaces it."""
    # `CLOSED` is the reason with which a parent stops its child, as opposed to a user.
    if not child.cancel_asked:
        lifecycle.cancel(context, commands.Cancel(child.id, send_queue.CLOSED))
    return refused_result("unavailable", f"run {child.id} is still being cancelled")
