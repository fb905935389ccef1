"""Which removals are refused, and what to do first."""

from __future__ import annotations

import pytest

from raftoral.errors import UsageError
from raftoral.ids import GroupId, NodeId
from raftoral.machines.cluster import management
from raftoral.runtime.cluster.removal import check_quorums
from tests.advice.following import follow
from tests.machines.group_zero import Zero


def test_no_node_is_removed_from_a_group_that_can_decide_nothing() -> None:
    """With two of a group's three voters dead none of them can leave it, though spares would come in."""
    zero = Zero(groups=2)
    for number in range(1, 7):
        zero.add(f"n{number}")
    zero.place(1, 9, 1, 2, 3)
    zero.place(2, 9, 4, 5, 6)
    today = {GroupId(1): [1, 2, 3], GroupId(2): [4, 5, 6]}

    def ask(node: int, *living: int) -> None:
        alive = [NodeId(each) for each in living]
        voters = {group: [NodeId(each) for each in members] for group, members in today.items()}
        check_quorums(zero.state, NodeId(node), alive, voters)

    ask(3, 1, 2, 4, 5, 6)
    for _ in range(2):
        with pytest.raises(UsageError) as refused:
            ask(3, 1, 4, 5, 6)
        assert str(refused.value).startswith(
            "node 3 cannot leave group 1 now, because the group has no majority: "
            "of its voters 1 and 2 and 3, 2 and 3 do not respond"
        )
        zero.remove(3, 1, 4, 5, 6)  # Asked again, while it is leaving.
    said = follow(str(refused.value), "runtime/cluster/removal.py: recover --help")
    assert "--force-new-cluster" in said
    assert management.leaving_nodes(zero.state) == [3]
    ask(6, 1, 4, 5, 6)
