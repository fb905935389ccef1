"""Describes where a wait gets its message, also if the code has yet to reach that wait.

``ReceiveSignal("withdraw")`` has the *inlet* ``Inlet(SIGNAL, "withdraw")``. To keep the messages of a race in order,
the node that executes a run looks for unread messages at the inlets of each branch (`raftoral.owner.barrier`).
"""

from __future__ import annotations

import glob
from fnmatch import fnmatchcase
from typing import Final, NamedTuple

SIGNAL, UPDATE, CALLBACK = "signal", "update", "callback"

ANY_TEXT: Final = "*"
"""Stands in a pattern for a part of the name that the code has yet to compute."""


class Inlet(NamedTuple):
    """A kind of message, and a name or a pattern of names."""

    kind: str
    name: str
    """The name of a signal or an update, or the path of a callback's step."""
    outbox: bool = False
    """Whether the signal may come through the outbox, a table in the application's database."""
    beside: tuple[tuple[Inlet, ...], ...] = ()
    """In a `Parallel` of waits, the possible inlets of each wait. The group ends only if each gets a message."""
    is_pattern: bool = False
    """Whether ``name`` is a pattern, such as ``withdraw-*`` for ``f"withdraw-{claim}"``."""
    is_doubtful: bool = False
    """Whether this stands for an effect that is not known to be a wait at all, such as a method of a step's result."""
    is_failing: bool = False
    """Whether the branch can raise after this wait, which ends a `Parallel` without the messages of its other waits."""
    others: frozenset[Inlet] = frozenset()
    """The inlets of other waits. A name that one of them takes does not match this pattern."""

    def takes(self, name: str) -> bool:
        """Return whether a message with this name may be for this inlet."""
        if not self.is_pattern:
            return name == self.name
        pattern = "*".join(map(glob.escape, self.name.split(ANY_TEXT)))
        return fnmatchcase(name, pattern) and not any(each.takes(name) for each in self.others)
