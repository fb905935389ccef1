"""Finds the group of a run's id, in a cluster that has added groups.

An id hashes to a *slot*, and each slot belongs to one Raft group. Suppose that group 3 has passed a slot to the added
group 15. No run moves, so ``order-1``, which started earlier, *stays* in group 3. Any id that group 3 does not have has
*left* it, and belongs to group 15 (`raftoral.machines.records.heirs`). The hash alone thus no longer gives the group,
and a read in the wrong one would report an existing run as missing.

A slot's *chain* lists the groups that have had it, here (3, 15). An id is in the first of them that it has not left.
`Locator` asks a replica of each in turn, and trusts the two answers differently:

- "Left" is final, so any replica may say it, and the answer is cached.
- "Stays" ends when the old run is deleted, so a lagging replica could be wrong about it. That answer needs a *read
  barrier*, which confirms with the group's majority that the replica is up to date. It is kept only for the rest of one
  request (`Locator.run`).

The id can still leave between that answer and the end of the request. At that moment no run had it, so a read that says
"not found" is correct. A command to create the run is refused by the old group, and the request starts again.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict, defaultdict
from enum import IntEnum
from typing import TYPE_CHECKING, Final, TypeVar

from raftoral.errors import Unavailable
from raftoral.ids import GroupId, RunId
from raftoral.machines.cluster import management
from raftoral.machines.placement import chains, slot_of
from raftoral.machines.records import heirs, runs

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable, Mapping

    from raftoral.runtime.base.routing import Routing

T = TypeVar("T")

CACHED_IDS_MAX: Final = 10_000
IDS_PER_CALL: Final = 200
ATTEMPTS_MAX: Final = 10
"""How often a request is started. It starts again after `Unlocated`, as when groups are added just then."""


class Unlocated(Exception):
    """Interrupts a request that does not know the current group of an id.

    With ``run_ids``, code that cannot wait (`Routing.group_of`) needs those ids looked up. Without any, a group has
    refused a command because its id has left that group.

    `Locator.run` handles it. It is no `RaftoralError`, so that no handler mistakes it for a failure and waits.
    """

    def __init__(self, *run_ids: str) -> None:
        super().__init__(*run_ids)
        self.run_ids = run_ids


class Confirm(IntEnum):
    """When a replica needs a read barrier to say that an id stays. The values are sent to peers."""

    ALWAYS = 0
    IF_ABSENT = 1
    """For a read that may be stale: only if the replica has no such run."""
    NEVER = 2
    """For a caller that can do with a guess. An id then also counts as staying in a group that does not respond."""


class Locator:
    """Locates ids for one node. All methods must be called on the node's loop."""

    def __init__(self, routing: Routing) -> None:
        # `routing` gives access to the Raft groups. `serve_plain` registers a handler that peers can call.
        self._routing = routing
        self._left_method = routing.serve_plain("run.left", self.serve_left)
        self.counts: tuple[int, ...] = ()
        """The numbers of groups that the cluster has had, such as (12, 24). They determine the chain of each slot."""
        self.has_grown = False
        """Whether groups have ever been added. Until then, the hash alone gives the group."""
        self._left: OrderedDict[str, GroupId] = OrderedDict()
        """For recent ids, the last group that they are known to have left."""
        self._located: dict[object, dict[str, GroupId]] = {}
        """For the task of each request in flight, the groups that it has found for its ids. A context variable would be
        inherited by the tasks that a request starts, which may outlive it."""

    def refresh(self) -> bool:
        """Read the numbers of groups again; return whether groups were added."""
        before, self.counts = self.counts, management.group_counts(self._routing.topology)
        self.has_grown = len(self.counts) > 1
        return self.has_grown and before != self.counts

    # -------------------------------------------------------------- without asking
    def chain(self, run_id: str) -> tuple[GroupId, ...]:
        """Return the groups that may have an id, oldest first."""
        # `founding_group` is the first group of the id's slot. An id that a schedule gives its run, such as
        # `nightly@2026-11-25T09:00:00Z`, stays there for good (`may_leave`).
        if not self.has_grown or not heirs.may_leave(run_id):
            return (self._routing.founding_group(run_id),)
        return chains(self.counts)[slot_of(run_id)]

    def remaining(self, run_id: str) -> list[GroupId]:
        """Return an id's chain without the groups that it is known to have left."""
        return self._after(run_id, self._left.get(run_id, 0))

    def _after(self, run_id: str, group: int) -> list[GroupId]:
        """Return the groups of an id's chain that come after ``group``. With 0, that is the whole chain."""
        # Added groups get higher numbers, so the numbers ascend along a chain. Group 0 has no runs, and is in none.
        return [each for each in self.chain(run_id) if each > group]

    def _remember(self, run_id: str, group: GroupId) -> None:
        """Remember that an id has left a group, and all earlier ones of its chain."""
        # Never record the last group of the chain, as this node knows it, so that `remaining` always has one.
        if self._after(run_id, group):
            # Removing and inserting the id moves it to the end, so that the least recently stored one is dropped first.
            self._left[run_id] = max(group, self._left.pop(run_id, group))
            if len(self._left) > CACHED_IDS_MAX:
                self._left.popitem(last=False)

    def known(self, run_id: str) -> GroupId | None:
        """Return the group of an id, or None if that takes a look-up."""
        # The current request may have located it already.
        if self._located and (group := self._of_request().get(run_id)):
            return group
        first, *later = self.remaining(run_id)
        # If only one group is left in the chain, the id must be there.
        return None if later else first

    def holder(self, run_id: str) -> GroupId | None:
        """Return the group whose replica on this node has a run, if any. It may be stale."""
        routing = self._routing
        for group in reversed(self.chain(run_id)):
            if routing.is_here(group) and runs.find(routing.state(group), RunId(run_id)):
                return group
        return None

    # -------------------------------------------------------------- requests
    async def run(
        self, work: Callable[[], Awaitable[T]], known: Mapping[str, GroupId] | None = None
    ) -> T:
        """Run ``work`` as one request, and again after `Unlocated`, as if its caller had resent it.

        ``known`` has the groups of the ids that the caller has already located.
        """
        task = asyncio.current_task()
        # Calls may be nested in one task. The outer one gets its own locations back at the end.
        outer = self._located.get(task)
        located = self._located[task] = dict(known or {})
        try:
            for _ in range(ATTEMPTS_MAX):
                try:
                    return await work()
                except Unlocated as needed:
                    run_ids = needed.run_ids
                # The work needs the groups of these ids, and `locate` adds them to `located`. If it names none, a group
                # has refused it, so a location that it used is outdated.
                if run_ids:
                    await self.locate(run_ids)
                else:
                    located.clear()
        finally:
            if outer is None:
                del self._located[task]
            else:
                self._located[task] = outer
        # Every attempt was interrupted.
        raise Unavailable("this node has not learned of the cluster's new groups yet; try again")

    def _of_request(self) -> dict[str, GroupId]:
        """Return the locations that the current request has found. Outside `run`, changes to the result are lost."""
        return self._located.get(asyncio.current_task(), {})

    # -------------------------------------------------------------- look-ups
    async def locate(
        self, run_ids: Iterable[str], confirm: Confirm = Confirm.ALWAYS
    ) -> dict[str, GroupId]:
        """Return the group that has each id, or would create it."""
        if not self.has_grown:
            return {each: self._routing.founding_group(each) for each in run_ids}
        found = {each: self.remaining(each)[0] for each in run_ids}
        pending = [*found]
        # Each round asks the current group of each id, and moves those that have left one step along their chains. The
        # last group of a chain need not be asked.
        while pending:
            asked = defaultdict[GroupId, list[str]](list)
            for run_id in pending:
                if self._after(run_id, found[run_id]):
                    asked[found[run_id]].append(run_id)
            calls = [self._left_or_unknown(group, ids, confirm) for group, ids in asked.items()]
            # A single call is awaited directly, which saves the task that `gather` would create.
            left = [await calls[0]] if len(calls) == 1 else await asyncio.gather(*calls)
            pending = [run_id for ids in left for run_id in ids]
            for run_id in pending:
                found[run_id] = self._after(run_id, found[run_id])[0]
        # The request may rely only on locations that were confirmed.
        if confirm is Confirm.ALWAYS:
            self._of_request().update(found)
        return found

    async def by_group(
        self, run_ids: Iterable[str], confirm: Confirm = Confirm.ALWAYS
    ) -> dict[GroupId, list[str]]:
        """Return ids by their groups."""
        grouped: dict[GroupId, list[str]] = {}
        for run_id, group in (await self.locate(run_ids, confirm)).items():
            grouped.setdefault(group, []).append(run_id)
        return grouped

    async def _left_or_unknown(
        self, group: GroupId, run_ids: list[str], confirm: Confirm
    ) -> list[str]:
        """Like `left`. With `Confirm.NEVER`, a group that does not respond counts as keeping all the ids."""
        try:
            return await self.left(group, run_ids, confirm)
        except Unavailable:
            if confirm is not Confirm.NEVER:
                raise
            return []

    async def left(self, group: GroupId, run_ids: list[str], confirm: Confirm) -> list[str]:
        """Return those of the ids that have left a group. They must have left all earlier groups of their chains."""
        left: list[str] = []
        for start in range(0, len(run_ids), IDS_PER_CALL):
            batch = [*map(RunId, run_ids[start : start + IDS_PER_CALL])]
            # The first ``group`` chooses the member to call. The rest are the arguments of `serve_left`.
            left += await self._left_method.on_any_member(group, group, batch, confirm.value)
        for run_id in left:
            self._remember(run_id, group)
        return left

    async def serve_left(self, group: GroupId, run_ids: list[RunId], confirm: int) -> list[RunId]:
        """Return the ids that have left a local group."""
        routing = self._routing
        # This raises if the node has no replica of the group, so that the caller tries another member.
        routing.check_here([group])
        state = routing.state(group)
        staying = {each for each in run_ids if not heirs.has_left(state, each)}
        # "Left" needs no confirmation, so only the ids that seem to stay can call for a barrier.
        if confirm == Confirm.NEVER:
            needs_barrier = False
        elif confirm == Confirm.ALWAYS:
            needs_barrier = bool(staying)
        else:
            needs_barrier = any(runs.find(state, each) is None for each in staying)
        if needs_barrier:
            await routing.barrier(group)
            staying = {each for each in staying if not heirs.has_left(routing.state(group), each)}
        return [each for each in run_ids if each not in staying]
