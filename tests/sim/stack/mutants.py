"""Mistakes of the owner of a run to plant, which only whole workflows can show."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from raftoral.machines import owners
from raftoral.owner import deciding
from raftoral.owner.core import RunOwner
from raftoral.runtime.cluster.manager import Manager
from tests.sim.mutants import Mutant

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.replay.interpreter import Replay


def _take_at_once(right: Callable[[RunOwner, Replay, Any], None]) -> object:
    def take(self: RunOwner, replay: Replay, todo: Any) -> None:  # passed on
        while self._takers:
            right(self, replay, todo)

    return take


def _cut_off_always(right: Callable[..., deciding.Decision]) -> object:
    def decide(wait: Any, facts: Any) -> deciding.Decision:  # passed on
        decision = right(wait, facts)
        return deciding.Stop(cut=True) if isinstance(decision, deciding.Stop) else decision

    return decide


def _forget_lost_owners(_right: object) -> object:
    return lambda _reader, _run: ()


def _close_before_it_is_told(_right: object) -> object:
    return lambda _self, _topology, _group: True


MOVE_MUTANTS: Final = (
    Mutant("remove the data of a member", Manager, "_has_left", _close_before_it_is_told),
)

OWNER_MUTANTS: Final = (
    Mutant("take from two mailboxes at once", RunOwner, "_take", _take_at_once),
    Mutant("cut off what may have worked", deciding, "decide", _cut_off_always),
    Mutant("count no attempt that was lost with its owner", owners, "losses", _forget_lost_owners),
)
