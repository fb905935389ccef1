"""Keeps the code of a debugger's replay from running ahead of its history.

On a node, code does not wait for the events that it yields itself. Take this code::

    total = yield from Checkpoint("total", 10)
    yield from total.set(20)
    yield from Sleep("1h")

As soon as the run starts, the generator runs to the sleep, and both checkpoint events are committed afterwards. A
debugger that stops at the first of them would show a total of 20, and the wrong line.

So in a debugger, a yielded event *holds* the code until the history has reached that event. It holds all branches, so
that the code runs in exactly the same order as on a node. Nodes have no `Lockstep`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.replay.history import Logged, Yielded, is_forced_end
from raftoral.replay.joins import branch_around

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from raftoral.replay.history import Event
    from raftoral.replay.joins import Branch
    from raftoral.replay.pending_events import PendingEvents


class Lockstep:
    """Says when the code of one replay may continue. The scheduler continues it.

    ``pending`` has the events that the code has yielded and the history has not reached, numbered in sequence. A
    *branch* is one generator of the run: ``root`` is the workflow's own, and ``branch_of`` has that of each step, by
    its path.
    """

    __slots__ = ("_branch_of", "_next", "_pending", "_released", "_root")

    def __init__(
        self, pending: PendingEvents, root: Branch, branch_of: Mapping[str, Branch]
    ) -> None:
        self._pending, self._root, self._branch_of = pending, root, branch_of
        self._released = 0
        """The sequence number of the last yielded event that the code does not wait for."""
        self._next: Callable[[], None] | None = None
        """What the code does first when it is released."""

    @property
    def is_held(self) -> bool:
        """Whether the code has yielded an event since it was last released."""
        return self._pending.sequence > self._released

    @property
    def is_confirmed(self) -> bool:
        """Whether the code is held at an event that the history has reached."""
        return self.is_held and self._pending.sequence not in self._pending.entries

    def hold(self, then: Callable[[], None]) -> None:
        """Keep ``then``, the rest of the scheduler's work that the hold has interrupted."""
        self._next = then

    def release(self) -> Callable[[], None] | None:
        """Let the code continue until it yields another event. Return the function that `hold` has kept."""
        then, self._next, self._released = self._next, None, self._pending.sequence
        return then

    def has_reached(self, event: Event) -> bool:
        """Return whether the code has run far enough for the recorded ``event`` to be fed.

        For an event that code yields, its branch must have a pending event to compare it with. An event from outside,
        such as an activity's result, gives False: the code must first run as far as it can, as it has on a node.
        """
        path: str = getattr(event, "path", "")
        branch = self._branch_of.get(path) if path else self._root
        # A recorded log line is never compared, so any pending event of the branch (`uncommitted`) shows that the code
        # has got this far.
        if type(event) is Logged:
            return branch is not None and bool(branch.uncommitted)
        if branch is None:
            # The code has not yielded this step yet, so look at the branch that would. If that has yielded something
            # else, the code differs from the history, and the debugger shows that statement.
            branch = branch_around(self._root, path)
        # `Yielded` is the kinds of events that code yields. A run's end is one, unless an operator has forced it.
        elif not isinstance(event, Yielded) or is_forced_end(event):
            return False
        # Pending log lines do not count, since they are never compared.
        return any(each not in self._pending.logs for each in branch.uncommitted)
