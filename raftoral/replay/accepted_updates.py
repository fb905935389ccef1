"""Track which branch *owns* each accepted update, so that no sender waits for a branch that is gone.

A branch owns the updates that it has accepted. If it succeeds, they pass to its parent along with its result. If it
loses or fails, or its group fails, they are *abandoned*. A cancellation of the parent abandons none, because the
parent's clean-up may still respond.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftoral.replay.effects.branches import CANCELLED, DONE, FAILED, RACE

if TYPE_CHECKING:
    from raftoral.replay.effects import AcceptedUpdate
    from raftoral.replay.joins import Branch, Join


class AcceptedUpdates:
    """The accepted updates of one replay's branches. Those of the workflow itself stay open until its end."""

    __slots__ = ("_by_group",)

    def __init__(self) -> None:
        self._by_group: dict[str, dict[int, list[AcceptedUpdate[Any]]]] = {}

    def add(self, branch: Branch, update: AcceptedUpdate[Any]) -> None:
        """Let a branch hold an update."""
        if branch.join is not None:
            held = self._by_group.setdefault(branch.join.path, {}).setdefault(branch.index, [])
            while held and not held[-1].is_open:
                held.pop()  # A branch that loops must not keep every payload.
            held.append(update)

    def end_branch(self, join: Join, index: int) -> list[AcceptedUpdate[Any]]:
        """Return the updates to abandon now that a branch has ended."""
        status = join.outcomes[index].status
        if status == FAILED or (status == CANCELLED and join.decided):
            return self._by_group.get(join.path, {}).pop(index, [])
        return []

    def end_group(
        self, join: Join, *, has_result: bool, is_cancelled: bool
    ) -> list[AcceptedUpdate[Any]]:
        """Pass the updates of a closed group to its parent, and return those to abandon instead."""
        abandoned = []
        for index, held in self._by_group.pop(join.path, {}).items():
            is_in_result = join.outcomes[index].status == DONE and (
                join.plan.mode != RACE or index == join.order[0]
            )
            if is_cancelled or (has_result and is_in_result):
                for update in held:
                    self.add(join.parent, update)
            else:
                abandoned += held
        return abandoned
