"""Tracks which branch must respond to each accepted update, so that no sender waits for a branch that is gone.

An *update* is a message to a run whose sender waits for a response. With ``Update("book").later()``, workflow code
accepts the update, takes some steps, and responds afterwards. Suppose that this happens in one branch of a race, and
that a timer in the other branch wins. The first branch is cancelled before it responds. The run may live for months,
and the sender would wait all that time. So the update is *abandoned*, and the sender gets ``Unanswered``.

A branch owns the updates that it has accepted. If the branch succeeds, they pass to its parent along with its result,
which may contain them. If the branch loses or fails, or its group of branches fails, they are abandoned. A cancellation
of the parent abandons none, because the parent's clean-up may still respond.

This module only selects the updates. `raftoral.replay.scheduler` yields an `UpdateAbandoned` event for each.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftoral.replay.effects.branches import CANCELLED, DONE, FAILED, RACE

if TYPE_CHECKING:
    from raftoral.replay.effects import AcceptedUpdate
    from raftoral.replay.joins import Branch, Join


class AcceptedUpdates:
    """The accepted updates of one replay's branches. Those of the workflow itself stay open until its end.

    A `Join` is a running group of branches. It is *decided* once a branch has fixed its outcome, as a race's winner
    does.
    """

    __slots__ = ("_by_group",)

    def __init__(self) -> None:
        # By the path of a group, and then by the index of the branch in it.
        self._by_group: dict[str, dict[int, list[AcceptedUpdate[Any]]]] = {}

    def add(self, branch: Branch, update: AcceptedUpdate[Any]) -> None:
        """Make a branch the owner of an update. The workflow's own branch has no `join`, and is not tracked."""
        if branch.join is not None:
            owned = self._by_group.setdefault(branch.join.path, {}).setdefault(branch.index, [])
            while owned and not owned[-1].is_open:
                owned.pop()  # A branch that loops must not keep every payload.
            owned.append(update)

    def end_branch(self, join: Join, index: int) -> list[AcceptedUpdate[Any]]:
        """Return the updates to abandon now that a branch has ended."""
        status = join.outcomes[index].status
        # A cancelled branch of a decided group has lost. In an undecided group, it was cancelled with its parent.
        if status == FAILED or (status == CANCELLED and join.decided):
            return self._by_group.get(join.path, {}).pop(index, [])
        return []

    def end_group(
        self, join: Join, *, has_result: bool, is_cancelled: bool
    ) -> list[AcceptedUpdate[Any]]:
        """Pass the updates of a closed group to its parent, and return those to abandon instead.

        ``has_result`` is false if the group raises an error in the parent. ``is_cancelled`` says that this error is the
        parent's own cancellation.
        """
        abandoned = []
        for index, owned in self._by_group.pop(join.path, {}).items():
            # The result of a race has only the value of the winner, which is first in `order`.
            is_in_result = join.outcomes[index].status == DONE and (
                join.plan.mode != RACE or index == join.order[0]
            )
            if is_cancelled or (has_result and is_in_result):
                for update in owned:
                    self.add(join.parent, update)
            else:
                abandoned += owned
        return abandoned
