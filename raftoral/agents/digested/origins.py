"""Recognizes a turn that takes the place of a stored one, although their arguments differ.

Two runs of an agent with different arguments are usually different items of work. But the arguments may derive from
other turns, whose outcomes can change between attempts for any reason: a deploy, an error that was caught, a stored
tool that does not change ``deps`` again. So a turn stores its *origin*: how the turns before it had ended, and the
state of those around it. A turn replaces another if the same agents preceded both, and one run had another outcome.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.agents.digests import digest
from raftoral.replay.history import is_inside

if TYPE_CHECKING:
    from collections.abc import Iterable

OUTCOMES_MAX: Final = 32
"""How many of the latest turns an origin covers."""


class Outcome(NamedTuple):
    """The ``state`` of the turn ``name``, which ran in the part ``scope``. It is a digest."""

    agent: str
    name: str
    scope: str
    state: str
    has_failed: bool = False


class Origin(NamedTuple):
    """What preceded a turn. ``place`` digests the names of the agents, and ``states`` is keyed by their turns."""

    place: str
    states: dict[str, str]

    def changed_agent(self, other: Origin) -> str:
        """Return an agent whose turn preceded both origins with different outcomes; empty if there is none."""
        if self.place != other.place:
            return ""
        keys = (key for key, state in self.states.items() if other.states.get(key, state) != state)
        return next(keys, "").rpartition("/")[0]


def origin_of(
    agent: str, scope: str, ended: Iterable[Outcome], enclosing: Iterable[Outcome]
) -> Origin:
    """Return the origin of a turn of ``agent`` that starts in the part ``scope``."""
    # Turns in other parts do not count, since a later attempt may find those parts stored.
    earlier = [each for each in ended if not each.scope or is_inside(scope, [each.scope])]
    # A failed turn of the same agent is most likely another item of a batch.
    causes = [each for each in earlier if not (each.has_failed and each.agent == agent)]
    return Origin(
        digest(Counter(each.agent for each in earlier))[:8],
        {
            f"{each.agent}/{digest(each.name)[:8]}": each.state[:8]
            for each in (*causes[-OUTCOMES_MAX:], *enclosing)
        },
    )
