"""Eight whole nodes and two groups under all faults, so that some nodes own runs from a seat.

The operator moves replicas, changes their number, and gives and ends seats at random, as a planner with an old view
would. In the end each node is up in a group, and neither the status nor a recovery counts a seat as a voter. Then a
seat stays down while replicas move, and a group loses its majority.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

from raftoral.groups.host import QUORUM_LOSS_TIMEOUTS
from raftoral.ids import MANAGEMENT, GroupId
from raftoral.machines import commands, events
from raftoral.machines.cluster import management, membership, planner
from raftoral.machines.records import runs
from raftoral.machines.runs import owners
from raftoral.raft.messages import ConfOp
from raftoral.raft.node import RawNode
from raftoral.runtime.backup import recovery
from raftoral.runtime.cluster.members import PROMOTION_WAIT_S, Members
from raftoral.runtime.monitoring import fault_tolerance, state
from raftoral.storage.base import NodeStore
from tests.harness.sim.cluster import CONVERGES
from tests.harness.sim.faults import CALM
from tests.harness.sim.mutants import Mutant
from tests.harness.sim.soak import Layer
from tests.harness.sim.stack.process import StackProcess, Watched
from tests.harness.sim.stack.resizing import RESIZES_S, SURVIVES, ResizingCluster

NO_VOTE: Final = "group 0 never counts a seat as a voter"
ONE_ROLE: Final = "a node is a voter of a group or has a seat in it, never both"
DELETES_FIRST: Final = "a node takes a seat again only after it has deleted that group's data"
HANDS_OVER: Final = "a member is removed only when it owns no run"
OWNER_IS_UP: Final = "a run starts on a member that is up"
RECOVERS: Final = "a recovery finds no majority in one voter and one seat"
LIVE_TARGET: Final = "no replica or seat is given to a node that is down"
NO_STALL: Final = "a group does not wait for a node that is down while a live one could vote"
NOT_READY: Final = (
    "while a group has no majority, its members are not ready, and every node says so"
)


class WatchedState(Watched):
    """A machine whose observer gets the state that each entry leaves."""

    def apply(self, index, at, command, txn):
        """Apply an entry, and call the observer."""
        outcome = self._machine.apply(index, at, command, txn)
        self._observe(index, command, txn)
        return outcome


class SeatedProcess(StackProcess):
    """A process whose proposals and new runs are checked."""

    def _wired(self, host) -> None:
        super()._wired(host)
        tasks = self.engine._manager._tasks
        tasks.propose = partial(self._propose, tasks.propose)
        tasks.change = partial(self._change, tasks.change)

    def _propose(self, propose, gid, name, command) -> None:
        match commands.decode(command):
            case commands.MoveMember(group, _, node) | commands.Seat(group, node, True):
                if node == self.stack.long_down:
                    self.stack.checkers.fail(LIVE_TARGET, f"node {node} in group {group}")
        propose(gid, name, command)

    def _change(self, change, gid, conf_change) -> None:
        for op, node in () if gid == MANAGEMENT else conf_change.changes:
            if op is ConfOp.REMOVE and any(runs.owned_ids(self.host.groups[gid].state, node)):
                self.stack.checkers.fail(HANDS_OVER, f"node {node} in group {gid}")
        change(gid, conf_change)

    def _watch(self, group) -> None:
        super()._watch(group)

        def observe(_index, _at, _command, _result, emitted) -> None:
            for run in (each.run for each in emitted if isinstance(each, events.RunCreated)):
                if run.owner and run.owner not in runs.members_up(group.state):
                    self.stack.checkers.fail(OWNER_IS_UP, f"{run.id} on node {run.owner}")
                self.stack.count["runs started on seats"] += (
                    run.owner == self.node.id and run.owner in group.raw.conf.learners
                )

        group.machine = Watched(group.machine, observe)
        if group.gid == MANAGEMENT:
            group.machine = WatchedState(group.machine, self.stack.note_refill)


class SimRecovery(recovery.Recovery):
    """A recovery from the disks of simulated nodes that have crashed."""

    def __init__(self, nodes) -> None:
        self._disks = {Path(str(node.id)): node.disk for node in nodes}
        super().__init__([*self._disks])

    def _open(self, folder: Path) -> None:
        disk = self._disks[folder]
        disk.on_step = disk.on_sync = lambda *_: None
        self._stores[folder] = NodeStore(disk)


class SeatedCluster(ResizingCluster):
    """Eight nodes and two execution groups."""

    execution = (GroupId(1), GroupId(2))
    forms_s = 8.0
    join_every_s = 0.1
    moves_per_s = 0.2
    resize_probability = 0.25

    def __init__(self, seed, options) -> None:
        super().__init__(seed, replace(options, nodes=options.nodes or 8))
        self._without_vote = set()
        """The group and node of each seat, until the node becomes a target voter there."""
        self._deleting = set()
        """The seats that were given up, until the node reports that it has deleted the data."""
        self.long_down = None
        """A node that has been down for so long that all others must have noticed."""
        self.events.after(self.forms_s + 1.0, self._reseat)
        self.events.after(self.forms_s, self._race)

    def run(self, *arguments):
        """Let the cluster form without faults, so that they meet seats that are up."""
        self.promises.on_held = self.resolver.on_held
        faults = self.faults
        self.faults = self.network.faults = CALM
        for node in self.nodes.values():
            node.start()
        self.events.run(self.forms_s)
        self.faults = self.network.faults = faults
        self.seconds += self.forms_s
        return super().run(*arguments)

    def make_process(self, node) -> StackProcess:
        """Return a new process of a node."""
        return SeatedProcess(node, self)

    # -------------------------------------------------------------- the operator
    def _propose(self, command) -> None:
        self.run_on(
            self.nodes[self.random.choice(sorted(self.nodes))],
            lambda engine: engine.host.propose(MANAGEMENT, command.encode(), timeout=1.0),
            lambda _result: None,
        )

    def _reseat(self) -> None:
        """Give or end a seat, or make it a voter. Often give one to a node that has just left the group."""
        if not self.clients_go_on:
            return
        random, nodes = self.random, sorted(self.nodes)
        self.events.after(random.expovariate(3.0), self._reseat)
        group, node, what = random.choice(self.execution), random.choice(nodes), random.random()
        if what < 0.3 and self._deleting:
            self._propose(commands.Seat(*random.choice(sorted(self._deleting)), True))
        elif what < 0.7 and (seats := sorted(self._without_vote - self._deleting)):
            group, seated = random.choice(seats)
            ends = commands.Seat(group, seated, False)
            self._propose(random.choice((ends, commands.MoveMember(group, node, seated))))
        else:
            self._propose(commands.Seat(group, node, random.random() < 0.5))

    def _race(self) -> None:
        """Start one id through two nodes at once, which may name different owners."""
        if not self.clients_go_on:
            return
        self.events.after(0.5, self._race)
        run_id = f"race-{self.unique()}"

        def started(response) -> None:
            if response == run_id:
                self.count["raced starts"] += 1
                self.promises.started[run_id] = ("sim.once", 1)

        for node in self.random.sample(sorted(self.nodes), 2):
            self.run_on(self.nodes[node], lambda at: self.start(at, run_id, "sim.once", 1), started)

    # -------------------------------------------------------------- checks
    def note(self, taken) -> None:
        """Follow the seats through the commands that group 0 accepts."""
        super().note(taken)
        match taken:
            case commands.Seat(group, node, True):
                self.count["seats taken"] += 1
                if (group, node) in self._deleting:
                    self.checkers.fail(DELETES_FIRST, f"node {node} in group {group}")
                self._without_vote.add((group, node))
            case commands.Seat(group, node, False):
                self.count["seats given up"] += 1
                self._deleting.add((group, node))
            case commands.MoveMember(group, _, node) if (group, node) in self._without_vote:
                self._promoted(group, node)
            case commands.Closed(group, node) if (group, node) in self._deleting:
                self._without_vote.discard((group, node))
                self._deleting.discard((group, node))

    def note_refill(self, index, command, state) -> None:
        """Follow the seats that fill vacancies. Unlike a move, the command does not say which node it promotes."""
        if index != self._counted:
            return
        match commands.decode(command):
            case commands.FillGroups(living=living) | commands.RemoveNode(living=living):
                voters = management.groups(state)
                for group, node in sorted(self._without_vote):
                    if node in living and node in voters[group]:
                        self._promoted(group, node)

    def _promoted(self, group, node) -> None:
        self.count["seats promoted"] += 1
        self._without_vote.discard((group, node))
        self._deleting.discard((group, node))

    def _compare(self) -> None:
        super()._compare()
        members = [group for node in self.nodes.values() if (group := node.member(MANAGEMENT))]
        newest = max(members, key=lambda group: group.store.applied, default=None)
        if newest is not None and newest.store.applied >= self._counted:
            self.check_seats(newest.state)

    def check_seats(self, state) -> None:
        """Check that the newest state of group 0 has no seat among its voters."""
        voters = management.groups(state)
        for group, node in management.seats(state):
            if node in voters[group]:
                self.checkers.fail(ONE_ROLE, f"node {node} in group {group}")
        for group, node in self._without_vote:
            if node in management.reported_voters(state, group):
                self.checkers.fail(NO_VOTE, f"node {node} in group {group}")

    def _trouble(self) -> str | None:
        if (trouble := super()._trouble()) is not None:
            return trouble
        up = {
            node for gid in self.execution for node in runs.members_up(self._any_member(gid).state)
        }
        return f"nodes {idle} are up in no group" if (idle := self.nodes.keys() - up) else None

    def _lose_two(self) -> None:
        """With three replicas, lose members of one group in three ways."""
        limit, gid = self.events.now + RESIZES_S, self.random.choice(self.execution)
        shrink = commands.SetReplicas(3).encode()
        first = self.nodes[min(self.nodes)]
        self._ask(first, lambda engine: engine.services.routing.propose(MANAGEMENT, shrink), limit)
        self.events.run(self.events.now + 1.0)
        for check in (self._lose_seat_and_voter, self._lose_majority, self._move_without_seat):
            self._wait(self._trouble, RESIZES_S, CONVERGES)
            conf = self._any_member(gid).raw.conf
            if self._holds() and conf.learners:
                check(gid, conf)
                lost, self._lost, self.long_down = self._lost, [], None
                for node in lost:
                    node.start()

    def _wait(self, trouble_of, seconds, promise) -> None:
        """Run until ``trouble_of`` returns nothing; after ``seconds``, the promise is broken."""
        limit = self.events.now + seconds
        while self._holds() and (trouble := trouble_of()):
            if self.events.now > limit:
                self.checkers.fail(promise, trouble)
            self.events.run(self.events.now + 0.25)

    def _lose(self, nodes) -> None:
        """Crash nodes, and run until the others must have noticed."""
        self._lost = [self.nodes[each] for each in nodes]
        for node in self._lost:
            node.crash()
        host = self.shape.host
        notice_s = QUORUM_LOSS_TIMEOUTS * host.election_seconds + host.far_beat_seconds
        self.events.run(self.events.now + notice_s + 1.0)

    def _lose_majority(self, gid, conf) -> None:
        """The remaining voter and the seats are not ready. The doctor of the other nodes names the cause."""

        def ready() -> str | None:
            for engine in filter(None, map(self.engine_of, self.nodes.values())):
                if gid in engine.host.groups:
                    is_reported = "has no majority" in engine.waiting
                else:
                    is_reported = any(
                        each.code == "no_majority" for each in state.current_warnings(engine)
                    )
                if not is_reported:
                    return f"node {engine.node} says {engine.waiting!r} about group {gid}, {conf}"
            return None

        self._lose(self.random.sample(conf.voters, 2))
        self._wait(ready, 10.0, NOT_READY)
        self.count["majorities lost"] += 1

    def _move_without_seat(self, gid, conf) -> None:
        """Unbalance the replicas while a seat is down; then move one to it, as a planner with an old view would."""
        seat = conf.learners[0]
        self._lose([seat])
        self.long_down = seat

        def targets():
            return management.groups(self._any_member(MANAGEMENT).state)

        (other,) = targets().keys() - {gid}
        for into in (targets()[other][0], seat):
            self._propose(commands.MoveMember(gid, max(targets()[gid]), into))
            self.events.run(self.events.now + 3.0)
        self.count["moves to a lost seat"] += seat in targets()[gid]
        stalled = f"group {gid} waits for node {seat}"
        self._wait(lambda: seat in targets()[gid] and stalled, 2 * PROMOTION_WAIT_S, NO_STALL)

    def _lose_seat_and_voter(self, gid, conf) -> None:
        """Lose a seat and check the status; then lose a voter, and recover from these two."""
        self._lost = seat, voter = [self.nodes[conf.learners[0]], self.nodes[conf.voters[0]]]
        seat.crash()
        self.events.run(self.events.now + 2.0)
        view = self._ask(voter, lambda engine: engine.view(), self.events.now + RESIZES_S)
        if self._holds() and view.survives != 1:
            self.checkers.fail(SURVIVES, f"it says {view.survives} without the seat {seat.id}")
        voter.crash()
        with SimRecovery(self._lost) as survivors:
            if survivors.found[gid].has_majority:
                self.checkers.fail(RECOVERS, str(survivors.found[gid]))
        self.count["recoveries compared"] += 1


SEATS: Final = Layer(
    "seats",
    SeatedCluster,
    (
        "crashes",
        "groups grown",
        "majorities lost",
        "moves to a lost seat",
        "partitions",
        "places moved",
        "raced starts",
        "recoveries compared",
        "runs started on seats",
        "seats given up",
        "seats promoted",
        "seats taken",
    ),
)


# ------------------------------------------------------------------ planted bugs
def _report_all_members(right):
    def reported_voters(reader, group):
        reported = management.last_placement(reader, group)
        return right(reader, group) if reported is None else reported[1]

    return reported_voters


def _spare_with_learners(right):
    return lambda seen, group: right(seen, replace(group, members=group.members + group.learners))


def _count_all_copies(_right):
    return lambda holders, _voters: len(holders)


def _keep_the_seat(right):
    def put_groups(txn, targets):
        learners = [*txn.scan(b"l/")]
        right(txn, targets)
        for key, value in learners:
            txn.put(key, value)

    return put_groups


def _leave_unrecorded(right):
    def change_seat(txn, seat):
        outcome = right(txn, seat)
        if outcome[0] == ["ok"]:
            membership._drop_members(txn, b"o/", seat.group, [seat.node])
        return outcome

    return change_seat


def _remove_seats_at_once(right):
    def removal_op(self, topology, group, status, node):
        is_seat = group != MANAGEMENT and node in status.conf.learners
        return ConfOp.REMOVE if is_seat else right(self, topology, group, status, node)

    return removal_op


def _trust_the_hint(right):
    def choose_owner(reader, command):
        return command.owner if command.owner in runs.members(reader) else right(reader, command)

    return choose_owner


def _take_all_for_up(right):
    return lambda reader, responsive, _up=None: right(reader, responsive)


def _do_nothing(_right):
    return lambda *_: None


SEAT_MUTANTS: Final = {
    Mutant("report a seat as a voter", management, "reported_voters", _report_all_members): NO_VOTE,
    Mutant("count a seat in the status", fault_tolerance, "_spare", _spare_with_learners): SURVIVES,
    Mutant("count a seat in a recovery", recovery, "_count_voters", _count_all_copies): RECOVERS,
    Mutant("keep the seat of a new voter", membership, "_put_groups", _keep_the_seat): ONE_ROLE,
    Mutant(
        "forget who gave up a seat", membership, "change_seat", _leave_unrecorded
    ): DELETES_FIRST,
    Mutant(
        "remove a seat that owns runs", Members, "_removal_op", _remove_seats_at_once
    ): HANDS_OVER,
    Mutant(
        "start a run on a member that is down", owners, "choose_owner", _trust_the_hint
    ): OWNER_IS_UP,
    Mutant("move to a node that is down", planner, "next_move", _take_all_for_up): LIVE_TARGET,
    Mutant("wait for a lost learner", Members, "_replace_stalled", _do_nothing): NO_STALL,
    Mutant("let a seat keep a lost leader", RawNode, "forget_leader", _do_nothing): NOT_READY,
}
"""Each planted bug, with the promise that it breaks."""
