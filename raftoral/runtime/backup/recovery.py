"""Disaster recovery: build a new cluster from the surviving data folders of one that lost its quorum.

For each group the most up-to-date copy is chosen, in Raft's order: by last term, then by last index. The source
folders are left unchanged, so that a wrong decision can be reversed.

Every entry in a log is treated as committed, since there is no majority left to confirm it. This may add commands
that were never acknowledged to a client, but drops no acknowledged entry that the copy holds.

Group 0 (`MANAGEMENT`) is the Raft group with the cluster's metadata; the other groups hold the workflow runs.
"""

from __future__ import annotations

from contextlib import ExitStack, closing
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from raftoral.errors import UsageError
from raftoral.groups.group import split_timestamp
from raftoral.ids import MANAGEMENT, GroupId, Index, Millis, NodeId, Term
from raftoral.kv import MemoryKeyValue, Overlay
from raftoral.machines import group_time, listing, management
from raftoral.machines.context import CommandContext
from raftoral.machines.execution import Execution
from raftoral.machines.management import Management
from raftoral.machines.rebootstrap import COUNTER_GAP, reconcile
from raftoral.machines.runs import NEVER
from raftoral.raft.messages import EntryKind
from raftoral.runtime.backup.rebootstrap import make_folder
from raftoral.storage.backup import GroupHeader
from raftoral.storage.rocks import RocksNodeStore
from raftoral.storage.snapshots import encode_chunks

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Sequence
    from pathlib import Path
    from typing import Self

    from raftoral.machines.base import StateMachine
    from raftoral.storage.base import Identity, NodeStore
    from raftoral.storage.group import GroupStore

READ_BYTES_MAX: Final = 1024 * 1024


@dataclass(frozen=True, slots=True)
class BestCopy:
    """The best surviving copy of a group. ``folder`` is None if there is no copy.

    ``at`` is the timestamp of its newest entry, and ``runs`` counts the runs that have not been removed.
    ``copies`` is the number of the group's ``voters`` whose copy survives. ``others`` counts the copies of other
    nodes, such as seats. One of those may be the best copy, but a majority commits without them.
    """

    group: GroupId
    folder: Path | None = None
    at: Millis = NEVER
    runs: int = 0
    copies: int = 0
    voters: int = 0
    others: int = 0

    @property
    def is_complete(self) -> bool:
        """Whether every possible majority includes a surviving copy, so that nothing acknowledged is lost."""
        return self.copies > 0 and self.copies + self.voters // 2 + 1 > self.voters


class Recovery:
    """The surviving data folders. As a context manager, it keeps them locked until it exits."""

    def __init__(self, folders: Sequence[Path]) -> None:
        """Open and compare the folders. Raises `UsageError` if one is in use or they are of different clusters."""
        self._stack = ExitStack()
        self._stores: dict[Path, NodeStore] = {}
        self._places: dict[GroupId, GroupHeader] = {}
        """Where each group's new log starts: `COUNTER_GAP` past the copy, to skip indexes the lost cluster used."""
        self._states: dict[GroupId, Overlay] = {}
        """Each group's recovered state, as in-memory writes on top of its best copy."""
        try:
            for folder in folders:
                self._open(folder)
            self.found = self._compare()
            """The best copy of each group, group 0 first."""
        except BaseException:
            self._stack.close()
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def make_folder(self, folder: Path, name: str) -> Identity:
        """Create the data folder of a new cluster's first node; see `raftoral.runtime.backup.rebootstrap`."""
        complete = {each.group for each in self.found if each.is_complete}
        return make_folder(folder, self._groups(), name, complete)

    def _open(self, folder: Path) -> None:
        if not (folder / "db").is_dir():
            raise UsageError(f"{folder} is not the data folder of a node")
        store = self._stack.enter_context(closing(RocksNodeStore(folder)))
        identity = store.identity()
        if identity is None or store.is_retired:
            raise UsageError(f"the node of {folder} does not belong to a cluster")
        for other, other_store in self._stores.items():
            other_identity = other_store.identity()
            if other_identity is not None and other_identity.cluster != identity.cluster:
                raise UsageError(f"{folder} and {other} belong to different clusters")
        self._stores[folder] = store

    def _compare(self) -> list[BestCopy]:
        """Load and return the best copy of group 0, then of each group that it lists."""
        copies: dict[GroupId, list[tuple[Term, Index, Path]]] = {}
        for folder, node in self._stores.items():
            for group in node.groups():
                store = node.group(group)
                if last := store.last_index():
                    copies.setdefault(group, []).append((store.term(last), last, folder))
        if MANAGEMENT not in copies:
            raise UsageError(
                "none of these folders has group 0, which holds the workflow definitions"
            )
        group_zero = self._load_best_copy(MANAGEMENT, copies[MANAGEMENT])
        groups = sorted(management.groups(self._states[MANAGEMENT]))
        return [
            group_zero,
            *(self._load_best_copy(group, copies.get(group, [])) for group in groups),
        ]

    def _load_best_copy(self, group: GroupId, copies: list[tuple[Term, Index, Path]]) -> BestCopy:
        """Choose the best copy of a group and apply its whole log, in memory only.

        ``copies`` holds the last term, last index and folder of each surviving copy.
        """
        if not copies:
            self._states[group] = Overlay(MemoryKeyValue())
            self._places[group] = GroupHeader(group, Index(COUNTER_GAP), Term(1))
            return BestCopy(group)
        term, last, folder = max(copies)
        store = self._stores[folder].group(group)
        machine: StateMachine = Execution() if group != MANAGEMENT else Management()
        self._states[group] = state = Overlay(store.machine)
        self._places[group] = GroupHeader(group, Index(last + COUNTER_GAP), term)
        _apply(store, machine, state)
        runs = 0 if group == MANAGEMENT else sum(listing.counts(state).runs.values())
        voters = store.initial_state()[1].voters
        identities = (self._stores[each].identity() for _, _, each in copies)
        holders = {each.node for each in identities if each is not None}
        voting = _count_voters(holders, voters)
        return BestCopy(
            group, folder, group_time.now(state), runs, voting, len(voters), len(holders) - voting
        )

    def _groups(self) -> Iterator[tuple[GroupHeader, Iterator[bytes]]]:
        """Yield each group's header and state chunks, after making its runs resend requests to other groups."""
        for group, state in self._states.items():
            place = self._places[group]
            if group != MANAGEMENT:
                now, offset = group_time.now(state), group_time.offset(state)
                reconcile(CommandContext(state, place.index, now, offset=offset))
            yield place, encode_chunks(state.scan(b""), 0)


def _count_voters(holders: Collection[NodeId], voters: Collection[NodeId]) -> int:
    """Return how many of the nodes that hold a copy are voters."""
    return sum(each in voters for each in holders)


def _apply(store: GroupStore, machine: StateMachine, state: Overlay) -> None:
    """Apply the log's unapplied entries to ``state``."""
    end, next_index = Index(store.last_index() + 1), Index(store.applied + 1)
    while next_index < end:
        for _, index, kind, data in store.entries(next_index, end, READ_BYTES_MAX):
            if kind is EntryKind.NORMAL and data:
                machine.apply(index, *split_timestamp(data), state)
            next_index = Index(index + 1)
