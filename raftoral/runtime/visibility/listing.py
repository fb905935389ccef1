"""Lists the runs of all groups page by page, merged by start time.

A list reflects what the responding members have applied; it does not wait for a read barrier in every group. Each
node receives one request that covers all groups assigned to it. The next page continues after the last run seen,
across all groups.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace
from heapq import merge
from itertools import chain, groupby, islice, repeat
from typing import TYPE_CHECKING, Any, Final, cast

from raftoral.codec import pack_message
from raftoral.errors import InvalidInput, UsageError
from raftoral.ids import Millis, RunId
from raftoral.machines import listing
from raftoral.machines.listing import Filter, Range
from raftoral.machines.runs import find
from raftoral.runtime.base.routing import from_wire, to_wire
from raftoral.runtime.pagination import Place, place_of
from raftoral.runtime.views import RunView, plain_run, run_of

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Callable, Iterable, Iterator, Sequence

    from raftoral.ids import GroupId, NodeId
    from raftoral.kv import Reader
    from raftoral.machines.runs import Run
    from raftoral.runtime.base.routing import Routing
    from raftoral.runtime.visibility.filters import Where
    from raftoral.runtime.visibility.lookup import Lookup
    from raftoral.values import Value

LIST_MAX: Final = 1_000
LIST_SLICE: Final = 10
"""The number of runs to examine before yielding to the event loop."""

PAGE_BYTES_MAX: Final = 256 * 1024


class Listing:
    """One node's service for listing runs."""

    def __init__(self, routing: Routing, lookup: Lookup, now: Callable[[], Millis]) -> None:
        self._now = now
        self._routing = routing
        self._lookup = lookup
        routing.serve("run.list", self._serve_list)

    async def page(self, wanted: Filter, limit: int, after: str | None) -> list[RunView]:
        """Return up to ``limit`` runs of all groups, newest first."""
        if wanted.where:
            check_upgraded(self._routing, "a filter")
        behind = None
        if after is not None:
            behind = place_of(after) or _place(await self._lookup.show(after, local=True))

        async def of_node(node: NodeId, groups: list[GroupId]) -> list[RunView]:
            if node == self._routing.node:
                return await self._newest(groups, wanted, limit, behind)
            return await self._newest_of(node, groups, wanted, limit, behind)

        pages = await self._routing.ask_nodes(of_node, self._routing.groups())
        return sorted(chain.from_iterable(pages), key=_place, reverse=True)[:limit]

    async def changes(self, where: str, limit: int) -> AsyncGenerator[list[RunView]]:
        """Yield the first page now, then poll and yield it again whenever it has changed."""
        last, clock = None, asyncio.get_running_loop().time
        while True:
            began = clock()
            page = await self.page(Filter(where=where), limit, None)
            pause = max(1, 5 * (clock() - began))  # A costly filter must not keep the node busy.
            if page != last:
                yield (last := page)
            await asyncio.sleep(pause)

    async def _newest(
        self, groups: list[GroupId], wanted: Filter, limit: int, behind: Place | None
    ) -> list[RunView]:
        """Return the newest matching runs of some local groups."""
        encryption = self._routing.encryption
        where = _where(wanted)
        if (
            where
            and where.ranged
            and encryption.is_on
            and (hidden := where.ranged - {*encryption.sealer().plain_cells})
        ):
            raise InvalidInput(
                f"cell {min(hidden)} is encrypted: compare it with == or in, or name it in --plain-cells"
            )
        found = await self._stored(groups, wanted, where, limit, behind)
        if wanted.cells and encryption.is_on:
            sealed = replace(wanted, cells=encryption.searched(wanted.cells))
            if sealed != wanted:
                found += await self._stored(groups, sealed, where, limit, behind)
                found = sorted(found, key=_place, reverse=True)[:limit]
        return found

    async def _stored(
        self,
        groups: list[GroupId],
        wanted: Filter,
        where: Where | None,
        limit: int,
        behind: Place | None,
    ) -> list[RunView]:
        """Return the newest matching runs, comparing the filter's checkpoint values with their stored bytes."""
        self._routing.check_here(groups)
        now = self._now()
        states = {group: self._routing.state(group) for group in groups}
        # Short lists are read by people, who do not notice pauses that let commits go first. Long lists are read
        # by programs.
        wake = not where and limit <= 100
        pause, each = (0.001, 4) if wake else (0, LIST_SLICE)
        runs = await self._candidates(
            states, self._sources(wanted, where, now), behind, pause, each
        )
        found: list[RunView] = []
        for seen, (group, read) in enumerate(runs, start=1):
            if where and where.reads_step and read.live:
                await self._lookup.replayed(group, read.id)
                self._routing.check_here(groups)
            run = find(states[group], read.id)  # It may have changed since the merge read it.
            if run and run.started_at == read.started_at and wanted.fits(states[group], run):
                view = self._lookup.explained(self._lookup.view(group, run), run, wake=wake)
                if run.encrypted:
                    view = await self._routing.encryption.view(
                        view, needed=bool(where and where.cells)
                    )
                    self._routing.check_here(groups)
                if where is None or where.fits(view, now):
                    found.append(view)
                if len(found) == limit:
                    break
            if seen % each == 0:
                await asyncio.sleep(pause)  # A long list must not delay heartbeats.
                self._routing.check_here(groups)
        return found

    def _sources(self, wanted: Filter, where: Where | None, now: Millis) -> Sequence[Range | RunId]:
        """Return index ranges and single run ids that together cover all matching runs."""
        if where is None or wanted.cells:
            return [wanted.range()]
        from raftoral.runtime.visibility.planning import sources

        encryption, sealer = self._routing.encryption, None
        if where.cells and encryption.is_on:
            sealer = encryption.sealer()
        return sources(wanted, where, now, sealer)

    async def _candidates(
        self,
        states: dict[GroupId, Reader],
        sources: Sequence[Range | RunId],
        behind: Place | None,
        pause: float,
        each: int,
    ) -> Iterator[tuple[GroupId, Run]]:
        """Merge the runs of all sources in list order, without duplicates. Pauses regularly between seeks."""
        scans: list[Iterable[tuple[GroupId, Run]]] = []
        seeks = 0
        for source in sources:
            is_id = isinstance(source, str)
            for group in {self._routing.group_of(str(source))} & {*states} if is_id else states:
                scan = zip(repeat(group), _runs_of(states[group], source, behind), strict=False)
                if first := [*islice(scan, 1)]:
                    scans.append(chain(first, scan))
                if (seeks := seeks + 1) % each == 0:
                    await asyncio.sleep(pause)
                    self._routing.check_here([*states])
        runs = merge(*scans, key=_place_of, reverse=True)
        return runs if len(sources) == 1 else (next(same) for _, same in groupby(runs, _place_of))

    async def _newest_of(
        self, node: NodeId, groups: list[GroupId], wanted: Filter, limit: int, behind: Place | None
    ) -> list[RunView]:
        """Fetch the newest matching runs of some groups from a peer."""
        found: list[RunView] = []
        while len(found) < limit:
            marker: Value = None if behind is None else [*behind]
            asked: list[Value] = [to_wire(groups), _plain(wanted), limit - len(found), marker]
            answer = await self._routing.call(node, "run.list", asked)
            page, more = cast("tuple[list[Value], bool]", answer)
            found += [run_of(each) for each in page]
            if not more:
                break
            behind = _place(found[-1])
        return found

    async def _serve_list(
        self,
        groups: int | list[int],
        wanted: dict[str, Any],
        limit: int,
        behind: list[Any] | None,
    ) -> Value:
        """Return as many views as one message can hold, and whether there are more."""
        place = None if behind is None else Place(*behind)
        page: list[Value] = []
        size = 0
        for view in await self._newest(from_wire(groups), Filter(**wanted), limit, place):
            plain = plain_run(view)
            size += len(pack_message(plain, 2 * PAGE_BYTES_MAX))
            if page and size > PAGE_BYTES_MAX:
                return [page, True]
            page.append(plain)
        return [page, False]


def check_upgraded(routing: Routing, what: str) -> None:
    """Raise `UsageError` while the cluster may have nodes of release 0.2, which do not support ``what``."""
    if not routing.supports("filters"):
        raise UsageError(f"{what} needs the end of the upgrade: `raftoral upgrade --finish`")


def _runs_of(state: Reader, source: Range | RunId, behind: Place | None) -> Iterator[Run]:
    if isinstance(source, Range):
        yield from listing.runs_in(state, source, behind)
    elif (run := find(state, source)) and (behind is None or (run.started_at, run.id) < behind):
        yield run


def _place_of(pair: tuple[GroupId, Run]) -> Place:
    return Place(pair[1].started_at, pair[1].id)


def _place(view: RunView) -> Place:
    return Place(Millis(view.started_at), RunId(view.id))


def _plain(wanted: Filter) -> Value:
    """Convert a filter to a map. An empty ``where`` is omitted, because release 0.2 rejects that field."""
    return {
        name: getattr(wanted, name) for name in Filter.__slots__ if name != "where" or wanted.where
    }


def _where(wanted: Filter) -> Where | None:
    if not wanted.where:
        return None
    from raftoral.runtime.visibility.filters import where_of  # Lazy import: it loads the parser.

    return where_of(wanted.where)
