"""Keeps this node's groups as group 0 says they should be, one small step at a time.

Owns no state but what it has just seen. When something has changed, and each second, it compares what
group 0 holds with what is: it opens the groups that this node belongs to and closes those that it has
left, brings the groups that it leads to the members that they are meant to have (`members`), gives a
group its slots, and hands over the runs of a member that is dead or is to leave. Each step is safe to
repeat, so nothing here is remembered across a crash.
"""

from __future__ import annotations

import asyncio
import logging
from functools import partial
from typing import TYPE_CHECKING, Final, Protocol

from raftoral.formats import supports
from raftoral.ids import MANAGEMENT, GroupId, Millis, NodeId
from raftoral.machines import management, owners, retention, runs
from raftoral.machines.commands import (
    Closed,
    Forget,
    Many,
    OwnSlots,
    Publish,
    Retain,
    SetZone,
    TakeOver,
)
from raftoral.runtime.base.tasks import BackgroundTasks
from raftoral.runtime.cluster.liveness import Liveness
from raftoral.runtime.cluster.members import Members, moved_away
from raftoral.values import millis_of

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftoral.groups.host import Host
    from raftoral.kv import Reader
    from raftoral.runtime.config import NodeConfig

log = logging.getLogger("raftoral.manager")

LOOK_EVERY_TICKS: Final = 10
"""A second: how soon all is looked at again if nothing has changed, for what is due by time."""

RETAIN_LIMIT: Final = 100
"""How many migrated runs one entry gives their retention; each takes about ten keys."""

FORGET_EVERY_TICKS: Final = 100
"""Ten seconds."""

FORGET_LIMIT: Final = 1_000
"""How many keys one entry removes, so that none takes long; a run of ten steps has about fifteen."""

TAKE_OVER_LIMIT: Final = 1_000
"""How many runs one entry takes over; a later tick sees what is left and takes more."""


class Wiring(Protocol):
    """What the manager needs from the code that builds the node."""

    def open_group(self, group: GroupId) -> None:
        """Drive a group that this node is to be a member of."""
        ...

    def close_group(self, group: GroupId) -> None:
        """Stop driving a group, and remove what is stored of it."""
        ...

    def set_peers(self, peers: Mapping[NodeId, str]) -> None:
        """Set the other nodes of the cluster, with their addresses."""
        ...


class Manager:
    """The periodic work of one node; `tick` is called in the node's loop."""

    def __init__(
        self,
        node: NodeId,
        incarnation: str,
        config: NodeConfig,
        host: Host,
        wiring: Wiring,
    ) -> None:
        self._node = node
        self.incarnation = incarnation
        self.stopped = ""
        """The last incarnation of this node that ended on purpose."""
        self._config = config
        self._host = host
        self._wiring = wiring
        self._steps = BackgroundTasks(host)
        self._members = Members(node, config, host, self._steps)
        self._liveness = Liveness(node, config, host)
        self._leaving_since: dict[NodeId, float] = {}
        self._overdue: set[NodeId] = set()
        """The nodes that leave the cluster and whose grace is over."""
        self._to_republish: set[GroupId] = set()
        self._may_plan = False
        """Whether every node can read that a loss is planned, and which incarnation it concerns."""
        self._closed_since: dict[GroupId, float] = {}
        self.stops = False
        """Whether this node is about to stop, so that its groups are to give it no runs."""
        self._ticks = 0
        self._signs: object = None
        """What was to be seen at the last look; None if a member is to come or to go."""
        self._quiet_at: object = None
        """How much had happened by the last look, on a node that is alone: only retention is due by time there."""

    def tick(self) -> None:
        """Compare what is with what should be, and start the next steps, if that can bring any."""
        self._ticks += 1
        zero = self._host.groups[MANAGEMENT].raw.conf
        self._liveness.observe(zero.members(), zero.voters)
        changes = (self._host.rounds, self.incarnation, self.stops, self._steps.ended)
        is_quiet = changes == self._quiet_at and self._signs is not None
        if is_quiet and self._ticks % FORGET_EVERY_TICKS:
            return
        signs = self._see()
        if signs != self._signs or self._ticks % LOOK_EVERY_TICKS == 0:
            self._look()
            self._signs = signs if self._members.at_rest else None
            self._quiet_at = changes if zero.members() == {self._node} else None

    def republish(self) -> None:
        """Have the groups offer this node their parked runs again, and forget which code it lacked."""
        self._to_republish = {*self._host.groups}
        self._signs = None

    def _see(self) -> object:
        """Return what the next steps depend on, except time and members that are on their way."""
        groups = self._host.groups
        return (
            self.incarnation,
            self.stops,
            self._steps.ended,
            groups[MANAGEMENT].store.applied,
            [(group, each.raw.leader, each.raw.conf) for group, each in groups.items()],
            [
                (node, self._liveness.responds(node), self._liveness.is_dead(node))
                for node in groups[MANAGEMENT].raw.conf.members()
            ],
        )

    def _look(self) -> None:
        topology = self._host.groups[MANAGEMENT].state
        present = list(management.nodes(topology))
        if not present:
            return
        # A forgotten node still has to learn that, as long as it is in group 0.
        members = self._host.groups[MANAGEMENT].raw.conf.members()
        leavers = [each for each in management.gone(topology).values() if each.id in members]
        known = {each.id: each.address for each in (*present, *leavers)}
        self._wiring.set_peers({node: at for node, at in known.items() if node != self._node})
        self._tell_zone(present)
        desired = management.groups(topology)
        learning = management.learners(topology)
        leaving = management.leaving(topology)
        self._count_grace(topology, leaving)
        self._may_plan = supports(management.cluster_format(topology), "takeover.planned")
        for group in desired:
            is_meant = self._node in (*desired[group], *learning.get(group, ()))
            if group in self._host.groups:
                if not is_meant and self._has_left(topology, group):
                    self._wiring.close_group(group)
            elif is_meant:
                self._wiring.open_group(group)
            else:
                self._tell_closed(topology, group)
        self._members.tick(topology)
        for group in desired:
            if group in self._host.groups:
                conf = self._host.groups[group].raw.conf
                out = [*leaving, *moved_away(topology, group, desired[group], conf)]
                # A learner that is to vote is not ready yet; one in memory is as ready as it gets.
                able = {*conf.voters, *({*conf.learners} - {*desired[group]})}
                self._serve(group, management.cluster(topology), able, out)

    def _count_grace(self, topology: Reader, leaving: list[NodeId]) -> None:
        """Every node counts, so that the grace does not start again with a new leader."""
        now = asyncio.get_running_loop().time()
        self._leaving_since = {node: self._leaving_since.get(node, now) for node in leaving}
        usual = millis_of(self._config.leave_grace)
        self._overdue = {
            node
            for node, since in self._leaving_since.items()
            if (now - since) * 1_000 >= (management.leave_grace(topology, node) or usual)
        }

    def _tell_zone(self, present: list[management.Node]) -> None:
        """Have group 0 know in which zone this node was started."""
        zone = self._config.zone
        if any(each.id == self._node and each.zone != zone for each in present):
            self._steps.propose(MANAGEMENT, "zone", SetZone(self._node, zone).encode())

    def _has_left(self, topology: Reader, group: GroupId) -> bool:
        """Tell whether this node is out of a group in which it is not meant to be.

        Nothing that it keeps of the group can be needed again: it votes only once group 0 was told
        that it is in, and now it was told that it is out.
        """
        told = management.placed(topology, group)
        return told is not None and self._node not in told[1]

    def _tell_closed(self, topology: Reader, group: GroupId) -> None:
        """Say that the data of a group is gone, so that this node may come back to it.

        Not at once: what was sent to or by this member before must not meet the one that comes back.
        Peers hang up on each other before a message can be on its way for so long.
        """
        if self._node not in management.moved_out(topology, group):
            self._closed_since.pop(group, None)
            return
        now, told = asyncio.get_running_loop().time(), management.placed(topology, group)
        since = self._closed_since.setdefault(group, now)
        if told is not None and now - since > 2 * self._host.config.silence_max_ms / 1_000:
            closed = Closed(group, self._node, told[0])
            self._steps.propose(MANAGEMENT, f"closed-{group}", closed.encode())

    # -------------------------------------------------------------- one execution group
    def _serve(
        self,
        group: GroupId,
        formed: tuple[str, int] | None,
        able: set[NodeId],
        leaving: list[NodeId],
    ) -> None:
        """Do what is due in a group; ``able`` are its members that can own runs."""
        reader = self._host.groups[group].state
        known = runs.members(reader)
        if self.stops:
            self._mark_as_down(group, known)
        elif self._node in leaving:
            self._give_up_inherited(group, known)
        elif known.get(self._node) != (self.incarnation, True) and self._node in able:
            command = Publish(self._node, self.incarnation, self.stopped if self._may_plan else "")
            self._steps.propose(group, "publish", command.encode())
        elif group in self._to_republish and self._node in able:
            self._steps.once(group, "publish", partial(self._republish, group))
        if not self._host.groups[group].raw.is_leader:
            return
        if formed is not None and reader.get(runs.SLOT_MAP) is None:
            bitmap = management.slots_of(group, formed[1])
            self._steps.propose(group, "slots", OwnSlots(bitmap).encode())
        self._take_over(group, known, able, leaving)
        if self._ticks % FORGET_EVERY_TICKS == 0 and retention.waits(reader):
            self._forget(group)

    async def _republish(self, group: GroupId) -> None:
        """Go down and up in one entry. A new incarnation would count the running attempts as lost."""
        due = self._to_republish
        both = [TakeOver(self._node, [], 0), Publish(self._node, self.incarnation)]
        await self._host.propose(group, Many([each.encode() for each in both]).encode(), 2.0)
        due.discard(group)

    def _mark_as_down(self, group: GroupId, known: dict[NodeId, tuple[str, bool]]) -> None:
        """Have a group give this node no runs, which stops; alone it keeps them for its next start."""
        up = [node for node, (_, is_up) in known.items() if is_up]
        reader = self._host.groups[group].state
        untold = (
            self._may_plan and self._node in known and not owners.is_stopping(reader, self._node)
        )
        if {*up} - {self._node} and (self._node in up or untold):
            command = self._takeover(known, self._node, [], 0, planned=True)
            self._steps.propose(group, "stops", command)

    def _give_up_inherited(self, group: GroupId, known: dict[NodeId, tuple[str, bool]]) -> None:
        """Give away the runs of an earlier incarnation: a member that is to leave never publishes a new one."""
        former = known.get(self._node, (self.incarnation,))[0]
        heirs = [node for node, (_, is_up) in known.items() if is_up and node != self._node]
        reader = self._host.groups[group].state
        if former != self.incarnation and any(runs.owned_ids(reader, self._node)):
            planned = former == self.stopped
            command = self._takeover(known, self._node, heirs, TAKE_OVER_LIMIT, planned=planned)
            self._steps.propose_now(group, "inherited", command)

    def _takeover(
        self,
        known: dict[NodeId, tuple[str, bool]],
        node: NodeId,
        heirs: list[NodeId],
        limit: int,
        *,
        planned: bool = False,
    ) -> bytes:
        """Return a `TakeOver` from the incarnation that is known now: the `Publish` of the next may be in flight."""
        newer = (planned, known[node][0]) if self._may_plan else (False, "")
        return TakeOver(node, heirs, limit, *newer).encode()

    def _take_over(
        self,
        group: GroupId,
        known: dict[NodeId, tuple[str, bool]],
        able: set[NodeId],
        leaving: list[NodeId],
    ) -> None:
        """Take the runs of members that are dead (`raftoral.runtime.cluster.liveness`), or are members no more.

        A member that is to leave is down before it is gone: it gets nothing new, and hands over each run by
        itself when that is idle, so that no attempt is thrown away. So does one that stops, and one that
        published before it learned that it is a learner again. Only a node that leaves the cluster has a time limit.
        """
        responds, is_dead = self._liveness.responds, self._liveness.is_dead
        up = [node for node, (_, is_up) in known.items() if is_up]
        conf = self._host.groups[group].raw.conf
        alive = [node for node in up if node in able and responds(node)]
        if 2 * sum(map(responds, conf.voters)) <= len(conf.voters):
            return  # Not a quorum: this node is the one that is cut off.
        heirs = [node for node in alive if node not in leaving]
        reader = self._host.groups[group].state
        for node, (_, is_up) in known.items():
            # One that was moved out may have said that it is up just before it heard of that.
            is_out = node not in conf.voters and node not in conf.learners
            lost = is_dead(node) or (is_out and (is_up or node != self._node))
            if not lost and is_up and (node in leaving or node not in able):
                self._steps.propose(group, f"leaves-{node}", self._takeover(known, node, heirs, 0))
            elif lost or node in self._overdue:
                owns = any(runs.owned_ids(reader, node))
                if is_up and owns and node in able:
                    log.warning(
                        "group %d: node %d does not answer; other nodes take over its runs",
                        group,
                        node,
                    )
                if is_up or (owns and heirs):
                    # Without heirs its runs would be parked, also if a `Publish` is committed just before.
                    limit = TAKE_OVER_LIMIT if heirs else 0
                    command = self._takeover(known, node, heirs, limit, planned=not lost)
                    # A retry could take the runs of a node that responds again.
                    self._steps.propose_now(group, f"lost-{node}", command)

    def _forget(self, group: GroupId) -> None:
        command, limit = Forget(FORGET_LIMIT).encode(), FORGET_LIMIT
        if retention.lacks_settings(self._host.groups[group].state):
            kept = (self._config.retention, self._config.id_retention)
            history, ids = (Millis(millis_of(each)) for each in kept)
            command, limit = Retain(history, ids, RETAIN_LIMIT).encode(), RETAIN_LIMIT

        async def until_few() -> None:
            """Repeat it while there is more than one entry takes."""
            result = await self._host.propose(group, command, timeout=2.0)
            while result[0] == "ok" and result[1] >= limit:
                result = await self._host.propose(group, command, timeout=2.0)

        self._steps.once(group, "forget", until_few)

    def close(self) -> None:
        """Stop what is under way."""
        self._steps.close()
