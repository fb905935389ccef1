"""Map run ids to slots and to owners by hashing, so that every node computes the same placement.

Source: Thaler and Ravishankar, "Using name-based mappings to increase hit rates" (rendezvous hashing).

A *slot* is a hash bucket of ids, and belongs to one Raft group. A run's *owner* is the node that executes it.

When a cluster adds groups, they take over some slots for new ids, and existing runs stay where they are. So each slot
has a *chain* of the groups that it has belonged to. After a growth from two groups to four, the chain of a slot is, for
example, ``(1,)`` if it has stayed, or ``(1, 3)`` if group 3 has taken it.
"""

from __future__ import annotations

from functools import lru_cache
from hashlib import blake2b
from itertools import pairwise
from typing import TYPE_CHECKING

from raftoral.ids import NO_NODE, SLOTS, GroupId, NodeId

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftoral.ids import RunId


@lru_cache(1_024)
def slot_of(run_id: str) -> int:
    """Return the slot, 0 to 1,023, that a run (or a schedule) belongs to."""
    return int.from_bytes(blake2b(run_id.encode(), digest_size=4).digest(), "big") % SLOTS


@lru_cache(4)
def chains(counts: tuple[int, ...]) -> tuple[tuple[GroupId, ...], ...]:
    """Return the groups that each slot has belonged to, oldest first. Stored runs depend on this formula.

    ``counts`` are the numbers of groups that the cluster has had. After each growth, groups differ by at most one slot.
    A new group takes its slots from as few older ones as possible. It may create an id only if the older groups of the
    slot do not have that id, so those must be asked.
    """
    chain = [[GroupId(1 + slot % counts[0])] for slot in range(SLOTS)]
    for before, count in pairwise(counts):
        # How many slots each group must have after this growth. Older groups give away what exceeds that.
        share = {group: len(range(group - 1, SLOTS, count)) for group in range(1, count + 1)}
        owned: dict[int, list[int]] = {group: [] for group in range(1, before + 1)}
        # List each older group's slots with the short chains last, so that those are given away first.
        for slot in sorted(range(SLOTS), key=lambda each: -len(chain[each])):
            owned[chain[slot][-1]].append(slot)
        given = [slot for group, slots in owned.items() for slot in slots[share[group] :]]
        # Each new group, once for every slot that it must get.
        receivers = [group for group in range(before + 1, count + 1) for _ in range(share[group])]
        for slot, group in zip(given, receivers, strict=True):
            chain[slot].append(GroupId(group))
    return tuple(map(tuple, chain))


def owned_slots(counts: tuple[int, ...], group: GroupId) -> bytes:
    """Return the bitmap of the slots that a group started with, including those that it has passed on."""
    return _bitmap(group in chain for chain in chains(counts))


def sealed_slots(counts: tuple[int, ...], group: GroupId) -> bytes:
    """Return the bitmap of the slots that a group has passed on. It creates no new ids in those."""
    return _bitmap(group in chain[:-1] for chain in chains(counts))


def _bitmap(bits: Iterable[bool]) -> bytes:
    return sum(bit << slot for slot, bit in enumerate(bits)).to_bytes(SLOTS // 8, "little")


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
