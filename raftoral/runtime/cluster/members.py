"""Who is in which group: brings in who is meant to be there, takes out who is not any more.

Owns the steps by which nodes come into groups and leave them. Every tick, in each group that this
node leads, it takes the next step that is due, as what group 0 holds and the group itself show it;
so it does not matter who leads, or led before. The rules it keeps: one change of members at a time;
a voter is added before one is removed, unless who is to be added does not answer; no change that
the rest could not decide without a majority that answers now; no step in an execution group before
group 0 knows its members. What a leader reads there is then at least as new as the last change, so it
never undoes one that it has not heard of, and no node removes its data while it votes.

A node that is to leave goes in this order: it leads nothing, it owns nothing new and hands over what
it owns (`raftoral.runtime.execution.executor`), it is taken out of the execution groups, it stops voting in
group 0, it is forgotten, which it learns from the log of group 0 itself, and then that group goes on
without it. A node in memory that is silent for a minute goes the same way by itself, where others have
disks: it has lost what it knew, so it never comes back.

A node that is moved out of a group for balance (`raftoral.machines.planner`) goes the same way, but only
once the node that takes its place votes.
"""

from __future__ import annotations

import asyncio
import logging
import math
from typing import TYPE_CHECKING, Final

from raftoral.ids import MANAGEMENT, NOBODY, GroupId, Index, NodeId
from raftoral.machines import management, planner, runs
from raftoral.machines.commands import FillGroups, ForgetNode, Placed, Promoted, RemoveNode
from raftoral.raft.messages import ConfChange, ConfOp

if TYPE_CHECKING:
    from collections.abc import Collection

    from raftoral.groups.host import Host
    from raftoral.kv import Reader
    from raftoral.raft.messages import ConfState
    from raftoral.raft.node import Status
    from raftoral.runtime.base.tasks import BackgroundTasks
    from raftoral.runtime.config import NodeConfig

log = logging.getLogger("raftoral.manager")

CAUGHT_UP_ENTRIES: Final = 64
"""How near the leader's commit index a learner must be before it votes."""

GIVEN_UP_S: Final = 10.0
"""How long a node must be silent until nothing waits for it to come into a group."""

HEARD_WITHIN_S: Final = 600.0
"""How long a silent node keeps its share of places: a restart moves nothing."""

LEADS_FIRST_S: Final = 2.0
"""How long a node leads a group before it hands over for balance."""

HANDS_BACK_EVERY_S: Final = 60.0
"""A leader that gets a group back lets this pass first: the other one may have had a reason."""

PLAN_EVERY_S: Final = 1.0
"""How long the planner rests when there was nothing to move."""

MEMORY_LOST_S: Final = 60.0
"""How long a node in memory is waited for. It may only be cut off, or its machine may sleep."""

FAREWELL_S: Final = 5.0
"""How long a forgotten node may take to learn it before group 0 goes on without it."""


class Members:
    """The membership of the groups that one node leads."""

    def __init__(
        self, node: NodeId, config: NodeConfig, host: Host, steps: BackgroundTasks
    ) -> None:
        self._node = node
        self._config = config
        self._host = host
        self._steps = steps
        self._began = self._now()
        self._leads_since: dict[GroupId, float] = {}
        self._gone_since: dict[NodeId, float] = {}
        self._gave_at: dict[GroupId, float] = {}
        self._plan_at = 0.0
        self.at_rest = False
        """Whether all nodes were in the groups that they are meant to be in when `tick` looked."""
        self._changed: dict[GroupId, tuple[list[NodeId], Index]] = {}
        """The members of each group that were seen last, and the index at which they were first."""

    def tick(self, topology: Reader) -> None:
        """Take the next step in each group that this node leads."""
        meant = management.groups(topology)
        leaders = planner.leaders(meant)
        voters = management.management_voters(topology)
        self.at_rest = self._is_settled(topology, meant, voters)
        learners = [each for each in management.staying(topology) if each not in voters]
        learning = management.learners(topology)
        for group, members in [(MANAGEMENT, voters), *meant.items()]:
            if group not in self._host.groups:
                continue
            if not self._host.groups[group].raw.is_leader:
                self._leads_since.pop(group, None)
                continue
            self._leads_since.setdefault(group, self._now())
            if group == MANAGEMENT:
                self._fill_groups(topology)
                self._remove_lost(topology)
                self._move(topology)
                self._step(topology, group, members, learners)
            elif self._is_known(topology, group):
                self._step(topology, group, members, learning.get(group, []))
                self._report_promoted(topology, group)
                self._spread_leaders(group, members, leaders.get(group, self._node))

    def _is_settled(
        self, topology: Reader, meant: dict[GroupId, list[NodeId]], voters: list[NodeId]
    ) -> bool:
        """Tell whether nobody comes into a group or leaves one."""
        conf = self._host.groups[MANAGEMENT].raw.conf
        return (
            sorted(conf.voters) == voters
            and conf.members() == {*management.staying(topology)}
            and not management.leaving(topology)
            and len(management.resting(topology)) == len(meant)
            and not any(management.incoming(topology, group) for group in meant)
        )

    # -------------------------------------------------------------- one group
    def _step(
        self, topology: Reader, group: GroupId, voters: list[NodeId], learners: list[NodeId]
    ) -> None:
        """Take one step from the members of now towards ``voters`` and ``learners``."""
        status = self._host.groups[group].raw.status()
        present = status.conf.members()
        for node in (*voters, *learners):
            if node not in present:
                self._steps.change(group, ConfChange(((ConfOp.ADD_LEARNER, node),)))
                return
        # Whoever else is there and not meant to be may have come after what this node knows.
        unwanted = [each for each in sorted(present) if _leaves(topology, each)]
        if group == MANAGEMENT:
            # One that asked to join and was removed before it was a member has to be forgotten too.
            unwanted += [each for each in management.leaving(topology) if each not in present]
        else:
            unwanted += moved_away(topology, group, voters, status.conf)
        if self._node in unwanted:
            self._hand_over(group, status, voters)
            return
        if self._promote(group, status, voters):
            return
        late = [each for each in voters if each not in status.conf.voters]
        if group != MANAGEMENT and len(voters) < management.size_kept(topology, group):
            # One of these takes the free place, at the latest when it has removed what it had.
            late += [each for each in management.may_vote(topology) if each not in voters]
        if any(self._silent_s(each) < GIVEN_UP_S for each in late):
            return
        for node in unwanted:
            op = self._way_out(topology, group, status, node)
            if op is not None and self._can_spare(status, node):
                log.debug("group %d: node %d leaves (%s)", group, node, op.name.lower())
                self._steps.change(group, ConfChange(((op, node),)))
                return

    def _promote(self, group: GroupId, status: Status, voters: list[NodeId]) -> bool:
        """Let a learner that has caught up vote; tell whether there was one."""
        for node in voters:
            progress = status.progress.get(node)
            if node not in status.conf.learners or progress is None or not progress.match:
                continue  # It has never answered: somebody who asked to join and did not come.
            caught_up = progress.match + CAUGHT_UP_ENTRIES >= status.commit
            if caught_up and self._answers(node) and self._decide({*status.conf.voters, node}):
                self._steps.change(group, ConfChange(((ConfOp.ADD_VOTER, node),)))
                return True
        return False

    def _way_out(
        self, topology: Reader, group: GroupId, status: Status, node: NodeId
    ) -> ConfOp | None:
        """Return the change that brings a node nearer to its end in the group; None for not yet."""
        if group != MANAGEMENT:
            reader = self._host.groups[group].state
            # While it is up, a start in flight may give it a run, whose attempt it could not settle.
            may_get_runs = node in runs.members_up(reader) and self._answers(node)
            return None if may_get_runs or any(runs.owned_ids(reader, node)) else ConfOp.REMOVE
        if management.is_gone(topology, node):
            waited = self._now() - self._gone_since.setdefault(node, self._now())
            # It stops once it has applied that it is gone. Until then its log must go on.
            return None if self._answers(node) and waited < FAREWELL_S else ConfOp.REMOVE
        if management.is_placed(topology, node):
            return None
        if node in status.conf.voters:
            return ConfOp.ADD_LEARNER
        self._steps.propose(MANAGEMENT, f"gone-{node}", ForgetNode(node).encode())
        return None

    def _hand_over(self, group: GroupId, status: Status, voters: list[NodeId]) -> None:
        """Let another voter lead a group that this node is to leave."""
        heirs = [
            (progress.match, node)
            for node, progress in status.progress.items()
            if node in voters
            and node in status.conf.voters
            and self._answers(node)
            and self._host.can_lead(node)
        ]
        if not heirs:
            # Nobody can lead yet, so whoever is to come in has to come in first.
            self._promote(group, status, voters)
        elif status.transferee == NOBODY:
            self._host.transfer_leadership(group, max(heirs)[1])

    def _spread_leaders(self, group: GroupId, members: list[NodeId], wanted: NodeId) -> None:
        """Hand a group at rest to the member that is to lead it, if that one can at once."""
        now = self._now()
        if (
            wanted == self._node
            or self._leads_for_s(group) < LEADS_FIRST_S
            or now - self._gave_at.get(group, -HANDS_BACK_EVERY_S) < HANDS_BACK_EVERY_S
            or not self._answers(wanted)
        ):
            return
        status = self._host.groups[group].raw.status()
        if {*members} != {*status.conf.voters} or status.transferee != NOBODY:
            return
        caught_up = status.progress[wanted].match + CAUGHT_UP_ENTRIES >= status.commit
        if caught_up and self._has_right_clock(wanted):
            self._gave_at[group] = now
            self._host.transfer_leadership(group, wanted)

    def _has_right_clock(self, node: NodeId) -> bool:
        """Tell whether a peer's clock lets it lead: near enough to the median of all."""
        ahead = self._host.clock_offsets().get(node)
        median = self._host.peer_clocks.off_by()
        return ahead is not None and abs(ahead - median) <= self._host.config.clock_off_max_ms

    def _can_spare(self, status: Status, node: NodeId) -> bool:
        """Tell whether a majority answers, of the voters of now and of those without ``node``."""
        rest = {*status.conf.voters} - {node}
        return bool(rest) and self._decide(rest) and self._decide({*status.conf.voters})

    def _decide(self, voters: Collection[NodeId]) -> bool:
        return 2 * sum(map(self._answers, voters)) > len(voters)

    # -------------------------------------------------------------- what group 0 is told
    def _is_known(self, topology: Reader, group: GroupId) -> bool:
        """Return whether group 0 knows who is in an execution group; if not, tell it.

        It is told once a majority of the group knows.

        Who reads there that it is out stops. Before that majority knows it, an election without
        this leader is still one among the members of before, and may need the vote of who is out.
        """
        members = self._host.groups[group]
        present = sorted(members.raw.conf.members())
        told = management.placed(topology, group)
        if told is not None and told[1] == present:
            return True
        seen, since = self._changed.get(group, (None, members.store.applied))
        if seen != present:
            since = members.store.applied
            self._changed[group] = present, since
        status = members.raw.status()
        sure = [
            node
            for node, progress in status.progress.items()
            if node in status.conf.voters and (node == self._node or progress.commit_known >= since)
        ]
        if 2 * len(sure) > len(status.conf.voters):
            command = Placed(group, members.store.applied, present)
            self._steps.propose(MANAGEMENT, f"placed-{group}", command.encode())
        return False

    def _report_promoted(self, topology: Reader, group: GroupId) -> None:
        node = management.incoming(topology, group)
        if node in self._host.groups[group].raw.conf.voters:
            self._steps.propose(MANAGEMENT, f"promoted-{group}", Promoted(group, node).encode())

    def _fill_groups(self, topology: Reader) -> None:
        """Give free places in groups to nodes that came, or came back, later."""
        meant = management.groups(topology)
        if min(map(len, meant.values()), default=0) >= management.replicas(topology):
            return
        living = [each for each in management.staying(topology) if self._answers(each)]
        if management.filled(topology, living) != meant:
            self._steps.propose(MANAGEMENT, "fill", FillGroups(living).encode())

    def _move(self, topology: Reader) -> None:
        """Have a node give one of its places to another one that has fewer."""
        if self._now() < self._plan_at:
            return
        heard = self.heard_lately(topology)
        plan = planner.next_move(topology, heard, [*filter(self._answers, heard)])
        if plan.move is None:
            self._plan_at = self._now() + PLAN_EVERY_S
        else:
            self._steps.propose(MANAGEMENT, "move", plan.move.encode())

    def heard_lately(self, topology: Reader) -> list[NodeId]:
        """Return the nodes that have a share of the places: silent for ten minutes at most."""
        nodes = management.staying(topology)
        return [each for each in nodes if self._silent_s(each) < HEARD_WITHIN_S]

    def _remove_lost(self, topology: Reader) -> None:
        """Remove a node that was silent for too long, if others can take over.

        One with a vote only if that is wished.
        """
        if management.leaving(topology):
            return
        wished = self._config.remove_lost_after
        stay, voting = management.staying(topology), management.may_vote(topology)
        living = [each for each in stay if self._answers(each)]
        before = management.groups(topology)
        for node in stay:
            limit = math.inf if wished is None else wished.total_seconds()
            if node not in voting:
                limit = min(limit, MEMORY_LOST_S)
            if self._silent_s(node) < limit or self._leads_for_s(MANAGEMENT) < limit:
                continue
            after = management.after_removal(topology, node, living)
            if all(len(after[group]) >= len(members) for group, members in before.items()):
                log.warning(
                    "node %d did not answer for %.0f s: removing it from the cluster", node, limit
                )
                self._steps.propose(MANAGEMENT, "lost", RemoveNode(node, living).encode())
                return

    # -------------------------------------------------------------- who is there
    def _answers(self, node: NodeId) -> bool:
        return node == self._node or self._host.heard(node) <= self._config.election_timeout_s

    def _silent_s(self, node: NodeId) -> float:
        """Return for how many seconds a node was not heard; at most since this node runs."""
        if node == self._node:
            return 0.0
        # Just started, this node has heard nobody, which says nothing about them.
        return min(self._host.heard(node), self._now() - self._began)

    def _leads_for_s(self, group: GroupId) -> float:
        return self._now() - self._leads_since[group]

    @staticmethod
    def _now() -> float:
        return asyncio.get_running_loop().time()


def moved_away(
    topology: Reader, group: GroupId, meant: list[NodeId], conf: ConfState
) -> list[NodeId]:
    """Return the members of a group that have given up their place and can go now.

    Each stays until all who are meant to be there vote, so that no move costs a group a voter. Group 0
    must know that it is there: else it may have come after what is known here.
    """
    told = management.placed(topology, group)
    stays = [*meant, *management.learners(topology).get(group, ())]
    extra = [] if told is None else [each for each in told[1] if each not in stays]
    if not extra or not set(meant) <= set(conf.voters):
        return []
    staying = management.staying(topology)
    return [each for each in extra if each in staying]


def _leaves(topology: Reader, node: NodeId) -> bool:
    return node in management.leaving(topology) or management.is_gone(topology, node)
