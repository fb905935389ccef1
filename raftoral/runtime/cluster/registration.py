"""The last step of startup: register this node's current addresses and its workflows in group 0.

Group 0 (`MANAGEMENT`) is the Raft group with the cluster's metadata; the *execution groups* hold the workflow
runs. The *founder* is the node that created the cluster.

Every request is retried until there is a response, however long that takes.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from raftoral.errors import UsageError
from raftoral.formats import MIGRATED, NEWEST
from raftoral.ids import MANAGEMENT
from raftoral.machines.base import is_refused, refusal_message
from raftoral.machines.cluster import management
from raftoral.machines.commands import REPLICAS, AddNode, FormCluster, MoveNode
from raftoral.runtime.base.routing import retry_unavailable
from raftoral.runtime.cluster.joining import FOUNDER
from raftoral.system.loggers import OwnLogger

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from raftoral.groups.host import Host
    from raftoral.machines.command_codec import Command
    from raftoral.replay.effects import Workflow
    from raftoral.runtime.config import NodeConfig
    from raftoral.runtime.definitions.deploying import DefinitionService
    from raftoral.storage.base import Identity

log = OwnLogger("raftoral.node")

PAUSE_SECONDS: Final = 0.05


async def register_node(host: Host, me: Identity, config: NodeConfig, groups: int) -> None:
    """Record this node's current addresses in group 0. The founder first records the cluster and itself.

    ``groups`` is the number of execution groups on this node. Raises `UsageError` if group 0 refuses a command.
    """
    timeout_s = config.request_timeout_s
    propose = partial(_propose_with_retry, host, timeout_s)
    if me.node == FOUNDER:
        # A founder may have been stopped before its first commands were committed. Later on it hands some of its
        # groups to other nodes, so ``groups`` is meaningful only until the cluster is formed.
        if management.cluster(host.groups[MANAGEMENT].state) is None:
            # A new cluster starts with `NEWEST`, the newest data format of this release.
            await propose(FormCluster(me.cluster, groups, NEWEST, config.replicas or REPLICAS))
        # Each start repeats this. The nonce is the same each time, so group 0 adds the node only once.
        await propose(_add_founder(me, config))
    if config.groups is not None:
        # This changes nothing, but is refused if the cluster has never had that number of groups.
        await propose(FormCluster(me.cluster, config.groups))
    else:
        # Catch up with group 0, so that the addresses below are compared with the current record.
        await retry_unavailable(partial(host.read_barrier, MANAGEMENT, timeout=timeout_s))
    known = management.node(host.groups[MANAGEMENT].state, me.node)
    addresses = config.reachable_at, config.http
    if known is not None and (known.address, known.http) != addresses:
        await propose(MoveNode(me.node, *addresses))


def _add_founder(me: Identity, config: NodeConfig) -> AddNode:
    """Return the command that adds the founder to group 0.

    Group 0 recognizes a repeated `AddNode` by its nonce. The founder uses the cluster's id for that.
    """
    # The migration of data from release 0.1.0 appends a suffix to the cluster's id. The nonce must stay the same.
    nonce = me.cluster.removesuffix(MIGRATED)
    return AddNode(nonce, me.name, config.reachable_at, config.http, in_memory=config.in_memory)


async def wait_for_replicas(host: Host, expect: int, report_waiting: Callable[[str], None]) -> None:
    """Wait until a new cluster has ``expect`` nodes, and each local group has that many voters or all of its own.

    A founder starts alone. If it acknowledged a write before then, that would exist only on its disk. This does not
    wait for more than ``expect`` voters: a further node that joined and died at once would block all later ones.

    ``report_waiting`` is called with the reason for each delay.
    """
    while True:
        group_zero = host.groups[MANAGEMENT]
        copies = min(expect, management.replicas(group_zero.state))
        present = len(list(management.nodes(group_zero.state)))
        # The intended voters of each group. Below, `raw.conf.voters` are those that it has so far.
        desired = {
            **management.groups(group_zero.state),
            MANAGEMENT: management.management_voters(group_zero.state),
        }
        if present < expect:
            report_waiting(
                f"the cluster is being bootstrapped: {present} of {expect} nodes have joined"
            )
        elif all(
            len(local.raw.conf.voters) >= min(copies, len(desired[group]))
            for group, local in host.groups.items()
        ):
            return
        else:
            report_waiting("the groups of the cluster are being copied to its new nodes")
        await asyncio.sleep(PAUSE_SECONDS)


async def deploy_all(
    workflows: Iterable[Workflow[Any, Any]], service: DefinitionService
) -> list[str]:
    """Deploy the application's Python workflows, and return the error messages of those that are refused.

    This node does not own runs of a refused workflow.
    """
    refused = []
    for workflow in workflows:
        try:
            await retry_unavailable(partial(service.deploy_own, workflow))
        except UsageError as error:
            refused.append(str(error))
            log.warning("%s", error)
    return refused


async def _propose_with_retry(host: Host, timeout_s: float, command: Command) -> None:
    """Propose a command in group 0, retrying while it is unavailable. Raises `UsageError` if it is refused."""
    request = partial(host.propose, MANAGEMENT, command.encode(), timeout=timeout_s)
    result = await retry_unavailable(request)
    if is_refused(result):
        raise UsageError(refusal_message(result))
