"""Keep querying the seeds, the ``--join`` addresses, while a node runs.

Each restore creates a new cluster. If one backup is restored on two machines, both clusters execute the same runs, and
neither dials the other as a peer. Only their common ``--join`` list connects them. A starting node cannot wait for all
its seeds, since a platform may start the next node only when this one is ready.

So the queries continue. They find seeds in another cluster that did not respond at the start, for example across a
partition. They also find peers whose addresses have all changed.

A restored or recovered node that no other has joined then stops. Any other node only reports an error, since a stray
process at a seed's address must not stop an established cluster.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from raftoral.errors import UsageError
from raftoral.ids import MANAGEMENT
from raftoral.interface.views import WarningView
from raftoral.runtime.cluster.joining import is_restored_and_alone
from raftoral.runtime.cluster.seeds import SeedInfo

if TYPE_CHECKING:
    from raftoral.groups.host import Host
    from raftoral.runtime.cluster.seeds import Seeds
    from raftoral.transport.base import Local

POLL_EVERY_S: Final = 1.0
"""The pause between queries while a restored node is alone, or while this node knows no leader of group 0, the Raft
group with the cluster's metadata."""
RECHECK_EVERY_S: Final = 30.0
"""The pause at other times."""
TIE_BREAK_POLLS: Final = 3
"""How long the node with the smallest cluster id waits for the others to stop first, so that one is left."""

_CODE: Final = "two_clusters"
_HINT: Final = (
    "Both may execute the same runs. Keep one: stop the nodes of the other, move the contents of their data "
    "folders elsewhere (runs that they have accepted are only there), and start them again. If the clusters are "
    "meant to be separate, correct --join"
)


async def watch_seeds(seeds: Seeds, host: Host, local: Local, warnings: list[WarningView]) -> None:
    """Keep an error in ``warnings`` while a seed is in another cluster. Raises `UsageError` if this node must stop.

    ``local`` is this node's identity, and ``warnings`` is the list that `raftoral doctor` shows.
    """
    clock = asyncio.get_running_loop().time
    due, polls_in_conflict = clock(), 0
    while True:
        # Query early if this node knows no leader. Its peers may all have new addresses, and `seeds.query` records the
        # address that each seed of this cluster reports.
        if clock() >= due or not host.groups[MANAGEMENT].leader or _is_restored_and_alone(host):
            # The seeds that are in another cluster, each with that cluster's id. An empty id means no cluster yet.
            foreign = {
                seed: response.cluster
                # `skips_peers` leaves out the connected peers, which are known to be in this cluster.
                for seed, response in (await seeds.query(skips_peers=True)).items()
                if isinstance(response, SeedInfo) and response.cluster not in ("", local.cluster)
            }
            due = clock() + RECHECK_EVERY_S
            polls_in_conflict = polls_in_conflict + 1 if foreign else 0
            warnings[:] = [each for each in warnings if each.code != _CODE]
            if foreign:
                text = f"this node is in cluster {local.cluster}, but " + " and ".join(
                    f"{seed} of --join is in cluster {other}" for seed, other in foreign.items()
                )
                # If several restored nodes stopped at once, none would be left. So the smallest cluster id stops last.
                waits = (
                    local.cluster < min(foreign.values()) and polls_in_conflict <= TIE_BREAK_POLLS
                )
                # A stray process at a seed's address must not stop an established cluster.
                if not waits and _is_restored_and_alone(host):
                    raise UsageError(f"{text}; each restore or recovery creates a new one. {_HINT}")
                warnings.append(WarningView(_CODE, "error", text, _HINT))
        await asyncio.sleep(POLL_EVERY_S)


def _is_restored_and_alone(host: Host) -> bool:
    return is_restored_and_alone(host.groups[MANAGEMENT].state, host.node)
