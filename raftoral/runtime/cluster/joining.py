"""Establish a node's identity at startup: bootstrap a cluster, join one, or check the stored one.

Group 0 assigns each node its id once, by consensus. The nonce of the join request is stored on disk first, so
repeating the request after a crash returns the same id. The promise to wait for a founder (see
`raftoral.runtime.cluster.bootstrap`) is also stored before any other node learns of it.
"""

from __future__ import annotations

import asyncio
import logging
import os
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, cast
from uuid import uuid4

from raftoral.errors import NotTrusted, RaftoralError, StorageFailed, UsageError
from raftoral.formats import NEWEST
from raftoral.ids import GroupId, Index, NodeId, Term
from raftoral.raft.messages import ConfState, SnapshotMeta
from raftoral.runtime.cluster.bootstrap import Newcomer, may_found, promise
from raftoral.runtime.cluster.seeds import ASK_SECONDS, Met
from raftoral.runtime.config import GROUPS
from raftoral.storage.base import Identity
from raftoral.system import sync_file, sync_folder

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from raftoral.runtime.cluster.seeds import Seeds
    from raftoral.runtime.config import NodeConfig
    from raftoral.storage.base import NodeStore
    from raftoral.transport.base import Transport

log = logging.getLogger("raftoral.join")

FOUNDER: Final = NodeId(1)
ASK_AGAIN_S: Final = 0.2
_BASE: Final = SnapshotMeta(Index(1), Term(1), ConfState(voters=(FOUNDER,)))
"""The base of a new cluster's logs. It is past index 0, so that every joining node starts from a snapshot."""


@dataclass(frozen=True, slots=True)
class Membership:
    """A node's identity and its peers' addresses. ``is_new`` means that it has just bootstrapped or joined."""

    identity: Identity
    peers: dict[NodeId, str]
    names: dict[NodeId, str] = field(default_factory=dict)
    is_new: bool = False


def found(store: NodeStore, config: NodeConfig) -> Membership:
    """Bootstrap a new cluster with this node as its first member. Storing the identity commits it."""
    for group in store.groups():
        store.drop(group)  # Left by a bootstrap that was interrupted before it stored the identity.
    for number in range((config.groups or GROUPS) + 1):
        store.group(GroupId(number)).bootstrap(_BASE)
    store.flush(sync=True)
    identity = Identity(uuid4().hex[:16], FOUNDER, config.name or f"node-{FOUNDER}")
    store.set_identity(identity)
    return Membership(identity, {}, is_new=True)


async def join(
    store: NodeStore,
    transport: Transport,
    config: NodeConfig,
    seeds: Seeds,
    say: Callable[[str], None],
) -> Membership:
    """Join the seeds' cluster, or bootstrap one if this node is chosen as the founder.

    Retries until it succeeds, calling ``say`` with the reason for each delay. Raises `UsageError` if the cluster
    refuses the node.
    """
    nonce = _kept(config.data, "join") or _keep(config.data, "join", uuid4().hex)
    if config.expect is not None:
        seeds.me = Newcomer(config.reachable_at, _kept(config.data, "promise"))
    while True:
        met = await seeds.ask()
        clusters = {each.cluster for each in met.values() if isinstance(each, Met)} - {""}
        if len(clusters) > 1:
            raise UsageError(
                f"the nodes of --join are in different clusters, {' and '.join(sorted(clusters))}; "
                "name nodes of one cluster"
            )
        problems: dict[str, RaftoralError] = {}
        for seed, each in met.items():
            if isinstance(each, Met) and not each.cluster:
                continue
            # A node of an older release lacks the `cluster.meet` call, but may still be in a cluster.
            if isinstance(each, Met | UsageError):
                try:
                    # Only releases that have that call accept the last two fields.
                    more = [NEWEST, config.in_memory] if isinstance(each, Met) else []
                    request = [nonce, config.name, config.reachable_at, config.http, *more]
                    return await _ask_in(seed, store, transport, request)
                except UsageError:
                    raise
                except RaftoralError as error:
                    problems[seed] = error
            else:
                problems[seed] = each
        if met and all(isinstance(problems.get(seed), NotTrusted) for seed in met):
            # Retrying cannot fix a certificate.
            raise UsageError(f"cannot join: {'; '.join(map(str, problems.values()))}")
        if seeds.me is not None and _is_founder(seeds, met, config):
            return found(store, config)
        say(_missing(seeds, problems, config))
        await asyncio.sleep(ASK_AGAIN_S)


async def _ask_in(
    seed: str, store: NodeStore, transport: Transport, request: list[Any]
) -> Membership:
    """Request a node id from the node at ``seed``, and store the resulting identity."""
    answer = await transport.call(seed, "cluster.join", request, 2 * ASK_SECONDS)
    cluster, node, name, peers = cast("tuple[str, int, str, list[list[Any]]]", answer)
    identity = Identity(cluster, NodeId(node), name)
    store.set_identity(identity)
    log.info("joined cluster %s as node %d (%s)", cluster, node, name)
    return Membership(
        identity,
        {NodeId(each): address for each, address, _ in peers},
        names={NodeId(each): called for each, _, called in peers},
        is_new=True,
    )


def _is_founder(seeds: Seeds, met: Mapping[str, Met | RaftoralError], config: NodeConfig) -> bool:
    """Update this node's promise from the seeds' responses, and return whether it should bootstrap now."""
    assert seeds.me is not None, "asked only of who may found"
    assert config.expect is not None
    said = [
        Newcomer(each.address, each.promised)
        if isinstance(each, Met) and not each.cluster
        else None
        for each in met.values()
    ]
    others = seeds.askers()
    now = promise(seeds.me, said)
    if now != seeds.me:
        _keep(config.data, "promise", now.promised)
        seeds.me = now
    return may_found(now, said, others, config.expect)


def _missing(seeds: Seeds, problems: Mapping[str, RaftoralError], config: NodeConfig) -> str:
    """Describe what a node without data is still waiting for."""
    silent = "; ".join(map(str, problems.values()))
    if seeds.me is None:
        return (
            f"no node of the cluster answers ({silent or 'the nodes of --join have none'}). Check the "
            "addresses and start one; to found a cluster, start its first node without --join, or all "
            "of them with --expect"
        )
    here = {config.reachable_at, *(each.address for each in seeds.askers())}
    waits = f"; this one waits for {seeds.me.promised} to found it" if seeds.me.promised else ""
    return (
        f"no cluster is there yet, and {config.expect} nodes are to found it; heard so far: "
        f"{', '.join(sorted(here))}{waits}" + (f" ({silent})" if silent else "")
    )


async def check_same_cluster(identity: Identity, seeds: Seeds, config: NodeConfig) -> None:
    """Raise `UsageError` if a seed belongs to a different cluster than the data folder does."""
    for seed, met in (await seeds.ask()).items():
        if isinstance(met, Met) and met.cluster not in ("", identity.cluster):
            raise UsageError(
                f"the data folder {config.data} belongs to cluster {identity.cluster}, but {seed} "
                f"is in cluster {met.cluster}. Start without --join to go on in the old cluster, or "
                "with an empty --data folder to join the other"
            )


def _kept(data: str | None, name: str) -> str:
    """Return the contents of the file ``name`` in the data folder, or an empty string if there is none."""
    if data is None:
        return ""
    path = Path(data) / name
    try:
        return path.read_text(encoding="utf-8").strip() if path.exists() else ""
    except OSError as error:
        raise StorageFailed(f"cannot read {path}: {error.strerror or error}") from None


def _keep(data: str | None, name: str, word: str) -> str:
    """Durably write ``word`` to the file ``name`` in the data folder, if there is a folder, and return it."""
    if data is None:
        return word
    path = Path(data) / name
    try:
        partial = path.with_suffix(".new")
        private = os.open(partial, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
        with os.fdopen(private, "w", encoding="utf-8") as file:
            file.write(word)
            file.flush()
            sync_file(file.fileno())
        partial.replace(path)
        sync_folder(path.parent)
    except OSError as error:
        raise StorageFailed(f"cannot write {path}: {error.strerror or error}") from None
    return word
