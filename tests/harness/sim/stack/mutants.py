"""Mistakes of the owner of a run to plant, which only whole workflows can show."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from raftoral.groups.host import Host
from raftoral.machines.cluster import management
from raftoral.machines.runs import owners
from raftoral.owner import decisions, holds
from raftoral.owner.core import RunOwner
from raftoral.replay.doubt import Halt
from raftoral.runtime.cluster.liveness import Liveness
from raftoral.runtime.cluster.manager import Manager
from raftoral.runtime.cluster.members import Members
from raftoral.runtime.execution.driver import executor
from raftoral.runtime.monitoring import fault_tolerance
from raftoral.storage.base import NodeStore
from tests.harness.sim.mutants import Mutant

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.replay.interpreter import Replay


def _take_at_once(right: Callable[[RunOwner, Replay, Any], None]) -> object:
    def take(self: RunOwner, replay: Replay, todo: Any) -> None:  # passed on
        while self._with_mail:
            right(self, replay, todo)

    return take


def _cut_off_always(right: Callable[..., decisions.Decision]) -> object:
    def decide(wait: Any, *facts: Any) -> decisions.Decision:  # passed on
        decision = right(wait, *facts)
        return decisions.Stop(Halt.ABANDON) if isinstance(decision, decisions.Stop) else decision

    return decide


def _as_best_effort(right: Callable[..., Any]) -> object:
    return lambda *arguments: right(*arguments)._replace(is_best_effort=True)


def _forget_lost_owners(_right: object) -> object:
    return lambda _reader, _run: ()


def _close_before_it_is_told(_right: object) -> object:
    return lambda _self, _topology, _group: True


def _returning(value: object) -> Callable[[object], object]:
    return lambda _right: lambda *_arguments: value


def _silent_is_dead(_right: object) -> object:
    return lambda self, node: not self.responds(node)


def _closed_is_refused(_right: object) -> object:
    return lambda self, node: node not in self._transport.connected()


def _hurry_moves(right: Callable[..., None]) -> object:
    def take_over(self: Manager, group: Any, known: Any, able: Any, leaving: Any) -> None:
        self._overdue |= {*leaving}
        right(self, group, known, able, leaving)

    return take_over


def _all_planned(_right: object) -> object:
    return owners.owner_loss_times


ROUTINE_MUTANTS: Final = (
    Mutant("take a busy node for dead", Liveness, "is_dead", _silent_is_dead),
    Mutant("take a closed connection for a refused one", Host, "is_refused", _closed_is_refused),
    Mutant("end attempts with a snapshot", executor, "_missed_events", _returning(None)),
    Mutant("cut off attempts for a move", Manager, "_take_over", _hurry_moves),
    Mutant("ignore the grace of a removal", management, "leave_grace", _returning(None)),
    Mutant("count a stop as a crash", owners, "is_stopping", _returning(False)),
    Mutant("forget a clean exit", NodeStore, "last_stopped", _returning("")),
    Mutant("count a crash as planned", owners, "planned_losses", _all_planned),
)


def _count_learners(right: Callable[..., int]) -> object:
    return lambda seen, group: right(seen, replace(group, members=group.meant))


RESIZE_MUTANTS: Final = (
    Mutant("report no promoted member", Members, "_report_promoted", _returning(None)),
    Mutant("count members that do not vote yet", fault_tolerance, "_spare", _count_learners),
)

MOVE_MUTANTS: Final = (
    *RESIZE_MUTANTS,
    Mutant("remove the data of a member", Manager, "_has_left", _close_before_it_is_told),
)

OWNER_MUTANTS: Final = (
    Mutant("take from two mailboxes at once", RunOwner, "_receive_oldest", _take_at_once),
    Mutant("cut off what may have worked", decisions, "decide", _cut_off_always),
    Mutant("raise an error in doubt", holds, "_facts", _as_best_effort),
    Mutant(
        "count no attempt that was lost with its owner",
        owners,
        "owner_loss_times",
        _forget_lost_owners,
    ),
)
