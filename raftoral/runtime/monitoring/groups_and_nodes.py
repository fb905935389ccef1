"""Builds the views of the cluster's Raft groups and of its nodes, as one node sees them.

An operator asks node 1 for the status, and node 1 has no replica of group 7. It knows who should vote there, but not
how many runs that group has. So `all_groups` asks a member, which answers in `serve_groups`. If none responds, the
group gets a placeholder, and the rest of the status is still shown. The other ``serve_*`` functions answer peers too.

Group 0 (`MANAGEMENT`) stores the cluster's metadata, including the intended voters of every group. The other groups
store runs; a run's *owner* is the node that executes it. Throughout, ``engine`` is the running node, and its ``host``
drives the node's Raft groups.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import suppress
from dataclasses import astuple, replace
from itertools import chain, islice
from typing import TYPE_CHECKING, Any, Final, NamedTuple, cast

from raftoral.errors import RaftoralError
from raftoral.ids import MANAGEMENT, GroupId, NodeId
from raftoral.interface.peer_records import read_response
from raftoral.interface.views import GroupView, NodeView
from raftoral.machines.cluster import management, planner
from raftoral.machines.queues import queued_runs, queues
from raftoral.machines.records import runs
from raftoral.machines.records.counters import held_runs
from raftoral.runtime.base.routing import from_wire, to_wire
from raftoral.runtime.cluster.node_reports import Condition
from raftoral.runtime.execution.driver import live_runs

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from raftoral.groups.host import Host
    from raftoral.kv import Reader
    from raftoral.runtime.monitoring.observed import Observed
    from raftoral.values import Value


PARKED_RUNS_READ_MAX: Final = 200
"""How many of a group's *parked* runs, which wait for a change of code or for a person, each status reads."""

PEER_TIMEOUT_S: Final = 2.0
"""How long to wait for peers to report their groups. Groups without a report are shown from group 0's data."""

NO_MISSING_CODE: Final[Mapping[NodeId, list[str]]] = {}


class Groups(NamedTuple):
    """The views of all groups, and each node's number of owned live runs in the groups that were reported."""

    views: list[GroupView]
    owned: Counter[NodeId]


async def all_groups(engine: Observed) -> Groups:
    """Return the views of all groups, querying peers for the groups that this node does not host."""
    routing = engine.services.routing
    local = local_groups(engine)
    views, owned = {GroupId(each.id): each for each in local.views}, local.owned

    async def fetch(node: NodeId, groups: list[GroupId]) -> Value:
        # This calls `serve_groups` on that node.
        return await engine.status_methods.groups.send(node, to_wire(groups))

    remote = [each for each, view in views.items() if not view.member]
    # Ignore errors: the rest of the status matters most when nodes are down.
    with suppress(RaftoralError, TimeoutError):
        # `extend` adds time for one round trip to the peers.
        async with asyncio.timeout(routing.extend(PEER_TIMEOUT_S, trips=1)):
            responses = await routing.gather_groups(
                fetch, filter(routing.reachable_members, remote)
            )
            # The rows of `serve_groups`. `*_` skips fields that a later release may add.
            for fields, owners, *_ in chain.from_iterable(cast("list[Any]", responses)):
                view = read_response(GroupView, fields)
                # `member` says whether this node has a replica of the group. The peer has answered that for itself, so
                # reset it.
                views[GroupId(view.id)] = replace(view, member=False)
                owned.update({node: count for node, count, *_ in owners})
    return Groups([*views.values()], owned)


async def serve_groups(engine: Observed, groups: int | list[int]) -> Value:
    """Report some local groups to a peer: for each, ``[fields of its view, [[owner, number of live runs], ...]]``."""
    # The groups arrive in the form that `to_wire` gave them in `all_groups`.
    requested, intended = from_wire(groups), _intended_voters(engine)
    # This raises unless this node has a replica of each of them.
    engine.services.routing.check_here(requested)
    rows: list[Value] = []
    for group in requested:
        owners: list[Value] = [
            [node, count] for node, count in live_runs.owners(engine.executors[group]).items()
        ]
        rows.append([[*astuple(_group_view(engine, group, intended[group]))], owners])
    return rows


async def serve_lag(engine: Observed) -> Value:
    """Return [group, member, committed entries that it lacks] for the groups that this node leads."""
    # `raw` is a group's Raft state. `match` has the last log index that each member is known to have stored.
    led = [each.view() for each in engine.host.groups.values() if each.raw.is_leader]
    return [
        [view.group, node, max(0, view.commit - match)]
        for view in led
        for node, match in view.match.items()
    ]


async def serve_voters(engine: Observed) -> Value:
    """Return each group that this node leads, with its voters."""
    groups = engine.host.groups.items()
    return [[group, [*each.raw.conf.voters]] for group, each in groups if each.raw.is_leader]


def local_groups(engine: Observed) -> Groups:
    """Return all groups as this node sees them. This visits every local live run."""
    owned = sum(map(live_runs.owners, engine.executors.values()), Counter[NodeId]())
    return Groups(local_views(engine), owned)


def local_views(engine: Observed) -> list[GroupView]:
    """Return the views of all groups without asking peers. A group that is not on this node gets a placeholder."""
    intended = sorted(_intended_voters(engine).items())
    return [_group_view(engine, group, voters) for group, voters in intended]


def node_views(
    engine: Observed,
    owned: Counter[NodeId],
    missing_code: Mapping[NodeId, list[str]] = NO_MISSING_CODE,
) -> list[NodeView]:
    """Return a view of every node of the cluster.

    ``owned`` counts the runs that each node owns. ``missing_code`` lists the Python workflows whose code is missing
    or different on each node.
    """
    host = engine.host
    # What each node has reported about its disk and its certificates.
    reports = engine.services.node_reports.known
    reader = host.groups[MANAGEMENT].state
    groups = _members_of_groups(reader)
    leaving = management.leaving_nodes(reader)
    connected = set(engine.transport.connected())
    voters = set(host.groups[MANAGEMENT].raw.status().conf.voters)
    leader = host.groups[MANAGEMENT].leader
    # By how many milliseconds each peer's clock is ahead of this node's.
    offsets = host.clock_offsets()
    releases = engine.services.releases.known
    views = []
    for node in engine.services.routing.nodes().values():
        role = "voter" if node.id in voters else "learner"
        report = reports.get(node.id, Condition())
        views.append(
            NodeView(
                id=node.id,
                name=node.name,
                address=node.address,
                http=node.http,
                alive=node.id == engine.node or node.id in connected,
                this=node.id == engine.node,
                role="leader" if node.id == leader else role,
                groups=[group for group, members in groups.items() if node.id in members],
                owned_runs=owned[node.id],
                clock_offset_ms=offsets.get(node.id, 0),
                leaving=node.id in leaving,
                zone=node.zone,
                release=releases[node.id].name if node.id in releases else "",
                wrong_clock_ms=wrong_clock_ms(host, node.id),
                disk_free=report.disk.free,
                disk_size=report.disk.size,
                storage=report.storage,
                certificate_until=report.certificate_until,
                authority_until=report.authority_until,
                in_memory=node.in_memory,
                stopped=engine.services.node_reports.has_stopped(node.id),
                storage_only=node.id in host.storage_only,
                gaps=missing_code.get(node.id, []),
            )
        )
    return views


def with_shares(engine: Observed, views: list[NodeView]) -> list[NodeView]:
    """Add each node's share of the new runs, and its *seats*: the groups in which it owns runs without a vote.

    This is separate from `node_views` because the periodic health checks do not need these two fields.
    """
    topology = engine.host.groups[MANAGEMENT].state
    up = {NodeId(each.id) for each in views if each.alive}
    # A `storage_only` node keeps replicas, but executes no runs.
    shares = planner.expected_shares(topology, up, engine.host.storage_only)
    seats = management.seats(topology)
    return [
        replace(
            view,
            share=round(shares.get(NodeId(view.id), 0.0), 6),
            seats=[group for group, node in seats if node == view.id],
        )
        for view in views
    ]


def _members_of_groups(reader: Reader) -> dict[GroupId, set[NodeId]]:
    """Return the members of each execution group: the reported ones and the intended ones."""
    members = {}
    for group, intended in management.groups(reader).items():
        reported = management.last_placement(reader, group)
        members[group] = {*intended, *(reported.members if reported is not None else ())}
    return members


def _intended_voters(engine: Observed) -> dict[GroupId, list[NodeId]]:
    return management.target_voters(engine.host.groups[MANAGEMENT].state)


def _group_view(engine: Observed, group: GroupId, intended: list[NodeId]) -> GroupView:
    """Return a group's view from the local replica; without one, a placeholder with the ``intended`` voters."""
    host = engine.host
    if group not in host.groups:
        return GroupView(
            group,
            members=[*intended],
            learners=[],
            leader=0,
            term=0,
            commit=0,
            applied=0,
            member=False,
            meant=sorted(intended),
        )
    status = host.groups[group].raw.status()
    return GroupView(
        id=group,
        members=sorted(status.conf.voters),
        learners=sorted(status.conf.learners),
        leader=status.leader,
        term=status.term,
        commit=status.commit,
        applied=status.applied,
        member=True,
        # Group 0 stores no runs, and so has no queues either.
        live_runs=0 if group == MANAGEMENT else engine.executors[group].count(),
        meant=sorted(intended),
        parked_runs=0
        if group == MANAGEMENT
        else count_of(runs.parked_ids(host.groups[group].state)),
        held_runs=0 if group == MANAGEMENT else held_runs(host.groups[group].state).total(),
        # Empty unless a comparison of the group's replicas has found that they differ.
        difference=engine.services.replica_checker.differences.get(group, ""),
        **({} if group == MANAGEMENT else _queue_fields(host.groups[group].state)),
    )


def _queue_fields(state: Reader) -> dict[str, Any]:
    """Return the fields of a `GroupView` about queues.

    A queue limits how many runs or steps go on at once. Suppose that it allows one import at a time, and that import
    is parked, or is *held* until an operator decides about one of its steps. The other imports then wait for that
    operator too, and the queue is reported as *occupied*.
    """
    waiting = queues.waiting_queues(state)
    # This only finds queues in which something waits, so skip the scan if there are none.
    occupied = {*queues.blocked_by_held_runs(state)} if waiting else set()
    # A parked run's queue may be stored in another group, so it counts even if nothing waits in this one.
    for run_id in islice(runs.parked_ids(state), PARKED_RUNS_READ_MAX):
        # A run that still waits for the queue's permit has no place in it yet.
        if (run := runs.find(state, run_id)) and run.queue and not queued_runs.lacks_permit(run):
            occupied.add(run.queue_name)
    return {
        "undeclared_queues": [each.name for each in waiting if each.limits is None],
        "waiting_queues": [each.name for each in waiting],
        "occupied_queues": sorted(occupied),
    }


def count_of(items: Iterable[object]) -> int:
    """Count the items without keeping them in memory."""
    return sum(1 for _ in items)


def wrong_clock_ms(host: Host, node: NodeId) -> int:
    """Return how far a node's clock is ahead of the median if that bars it from leading; otherwise 0."""
    if host.can_lead(node):
        return 0
    return host.peer_clocks.off_by(None if node == host.node else node)
