"""Erases the values of the groups that this node has left from its files.

Group 7 moves from this node to another. A week later, an operator deletes a customer's run in that group, and compacts
the cluster. The customer's data must not survive in this node's old files.

When a node leaves a Raft group, it deletes the group's keys. But the database only marks them as deleted, and the
values stay in its files. No later deletion of a run reaches a former member. So the node *erases* the group: it has the
database rewrite those files. The store records which groups are still to be erased, so a restart finishes an erasure
that was interrupted.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from raftoral.errors import StorageFailed
from raftoral.system.loggers import OwnLogger

if TYPE_CHECKING:
    from raftoral.storage.base import NodeStore

log = OwnLogger("raftoral.node")

RETRY_AFTER_S: Final = 60.0
"""The pause after an erasure that failed, usually for lack of disk space."""


async def keep_erasing(store: NodeStore, dropped: asyncio.Event) -> None:
    """Erase the groups that this node has left, in another thread. The node sets ``dropped`` when it leaves one."""
    while True:
        dropped.clear()
        try:
            for group in store.unerased():
                await asyncio.get_running_loop().run_in_executor(None, store.erase, group)
                # This removes the first group from `unerased`.
                store.mark_erased()
        except StorageFailed as error:
            log.warning("the files of this node still have values of a former group: %s", error)
            await asyncio.sleep(RETRY_AFTER_S)
        else:
            await dropped.wait()


def retire(store: NodeStore) -> None:
    """Delete and erase all data of a node that has left its cluster."""
    # `retire` deletes the keys of all groups. `erase` without a group then rewrites all files.
    store.retire()
    try:
        store.erase()
    except StorageFailed as error:
        log.warning("the folder %s may still have values, so delete it: %s", store.path, error)
