"""Map run ids to slots and to owners by hashing, so that every node computes the same placement.

Source: Thaler and Ravishankar, "Using name-based mappings to increase hit rates" (rendezvous hashing).

A *slot* is a hash bucket of ids, and belongs to one Raft group. A run's *owner* is the node that executes it.
"""

from __future__ import annotations

from functools import lru_cache
from hashlib import blake2b
from typing import TYPE_CHECKING

from raftoral.ids import NO_NODE, SLOTS, NodeId

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftoral.ids import RunId


@lru_cache(1_024)
def slot_of(run_id: str) -> int:
    """Return the slot, 0 to 1,023, that a run (or a schedule) belongs to."""
    return int.from_bytes(blake2b(run_id.encode(), digest_size=4).digest(), "big") % SLOTS


def preferred_owner(run_id: RunId, nodes: Iterable[NodeId]) -> NodeId:
    """Return the node among ``nodes`` that should own the run; `NO_NODE` if there are none.

    When a node leaves, only its own runs are reassigned.
    """
    best_weight, owner = b"", NO_NODE
    for node in sorted(nodes):
        weight = blake2b(f"{node}/{run_id}".encode(), digest_size=8).digest()
        if weight > best_weight:
            best_weight, owner = weight, node
    return owner
