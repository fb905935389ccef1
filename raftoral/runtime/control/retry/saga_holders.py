"""Passes the right to compensate a step to a fork, or back to a run that is retried.

An order is terminated after its charge, and forked twice. Both forks would have a copy of the charge, and cancelling
both would refund it twice. So only one run at a time may compensate a step: its *holder*. Each run records to which
fork it has passed a step (`raftoral.machines.starts.saga_holders`), and those records form a chain:

    order-7  --charge-->  fork-a (terminated before it undid anything)  --charge-->  fork-b

A further fork of order-7, or its retry, can take the charge only if every later run of the chain was *discarded*:
terminated before it undid anything. The runs may be in different Raft groups, so this module follows the chain from
outside, and changes its last record with the command `PassSteps`.

A record, a `Holder`, names the fork and its *generation*: the number of the history in which it got the step.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from itertools import batched
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftoral.errors import RaftoralError, ResultExpired, Unavailable, UnknownRun, UsageError
from raftoral.ids import RunId
from raftoral.machines.commands import PassSteps
from raftoral.machines.records import runs
from raftoral.machines.starts import saga_holders
from raftoral.machines.starts.saga_holders import Holder
from raftoral.runtime.base.routing import rerouted

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Collection

    from raftoral.interface.views import RunView
    from raftoral.runtime.base.routing import Routing
    from raftoral.runtime.visibility.lookup import Lookup

READS_AT_ONCE: Final = 200

_NO_HOLDER: Final = Holder(id="", generation=0)
"""Deletes a record, so that the run itself holds the steps again."""

_GONE: Final = (
    "It is gone, and may have undone that step. Check that, and undo it by hand if it has not. "
    "Then start a new run, which does the work again"
)


class _ChainEnd(NamedTuple):
    """The last run of the chain of some ``steps``. Its record is the one to change when the steps are passed on."""

    run: RunView
    steps: list[str]


@dataclass
class SagaHolders:
    """Reads and changes the holders of steps, from one node.

    ``has_undone`` tells whether a terminated run may have compensated anything.
    """

    routing: Routing
    lookup: Lookup
    has_undone: Callable[[RunView], Awaitable[bool]]

    def __post_init__(self) -> None:
        self._method = self.routing.serve_plain("run.saga_holders", self._read_here)

    @asynccontextmanager
    async def passing(self, source: RunView, steps: list[str], fork_id: str) -> AsyncIterator[None]:
        """Make a fork the holder of ``steps``, for a block that starts that fork. If the block fails, undo that.

        Raises `UsageError` if another run holds one of the steps, and was not discarded.
        """
        try:
            ends = await self._follow(source, steps, fork_id) if steps else []
        except UsageError as error:
            advice = f"{error}, or fork before that step"
            raise UsageError(f"run {source.id} cannot be forked there: {advice}") from None
        passed: list[_ChainEnd] = []
        try:
            for each in ends:
                # A fork starts with the generation after its source's.
                await self._pass(each, Holder(fork_id, source.generation + 1))
                passed.append(each)
            yield
        except RaftoralError as error:
            # After `Unavailable`, the fork may have started, so it keeps the steps. After any other error it has not.
            if not isinstance(error, Unavailable):
                for each in passed:
                    with suppress(RaftoralError):
                        await self._pass(each, _NO_HOLDER, former=fork_id)
            raise

    async def why_taken(self, run: RunView) -> str:
        """Return why a run cannot get back the steps that it has passed on, or ""."""
        try:
            await self._follow(run, [*await self._read(run.id)], run.id)
        except UsageError as error:
            return str(error)
        return ""

    async def with_passed_steps(self, ids: list[str]) -> list[RunView]:
        """Return those descendants of a retried run, among ``ids``, that have passed steps on and are retried too.

        Each needs `take_back` first.
        """
        sources = []
        for batch in batched(ids, READS_AT_ONCE, strict=False):
            holders = await asyncio.gather(*map(self._read, batch))
            sources += [each for each, own in zip(batch, holders, strict=True) if own]
        views = [await self.lookup.show(RunId(each)) for each in sources]
        return [each for each in views if each.ended and each.status != runs.COMPLETED]

    async def take_back(self, run: RunView) -> None:
        """Make a run that is about to be retried the holder of its steps again."""
        own = await self._read(run.id)
        # First make the last run of each chain point at this run, so that no fork can take the steps from there. Then
        # delete this run's own records, which forbid its retry.
        for each in await self._follow(run, [*own], run.id):
            if each.run.id != run.id:
                await self._pass(each, Holder(run.id, run.generation + 1))
        for former in {each.id for each in own.values()}:
            steps = [path for path, each in own.items() if each.id == former]
            await self._pass(_ChainEnd(run, steps), _NO_HOLDER, former=former)

    async def _follow(
        self, run: RunView, steps: Collection[str], receiver: str, seen: Collection[str] = ()
    ) -> list[_ChainEnd]:
        """Return the last run of each step's chain, from which the run ``receiver`` can take that step.

        Raises `UsageError` if a holder on the way was not discarded. ``seen`` has the runs that the search has passed.
        """
        holders = await self._read(run.id) if steps else {}
        by_holder: defaultdict[Holder | None, list[str]] = defaultdict(list)
        for path in steps:
            holder = holders.get(path)
            is_last = holder is None or holder.id == receiver or holder.id in seen
            by_holder[None if is_last else holder].append(path)
        ends = []
        for holder, paths in by_holder.items():
            if holder is None:
                ends.append(_ChainEnd(run, paths))
            else:
                discarded = await self._discarded(holder, paths[0])
                ends += await self._follow(discarded, paths, receiver, [*seen, run.id])
        return ends

    async def _discarded(self, holder: Holder, path: str) -> RunView:
        """Return a holder that was terminated before it undid anything. Raises `UsageError` for any other."""
        try:
            run = await self.lookup.show(RunId(holder.id))
        except UnknownRun:
            advice = f"If it never started, fork again with its id. Otherwise: {_GONE}"
        except ResultExpired:
            advice = _GONE
        else:
            # A holder with a later generation has been retried or has continued as new, so its history shows too
            # little.
            is_untouched = run.generation == holder.generation
            if is_untouched and run.status == runs.TERMINATED and not await self.has_undone(run):
                return run
            advice = "It may have undone that step. Retry or fork that run instead"
            if is_untouched and not run.ended:
                advice = "Continue with that run, or discard it with `raftoral terminate`"
        raise UsageError(f"{saga_holders.explain(path, holder.id)}. {advice}")

    async def _pass(self, end: _ChainEnd, holder: Holder, former: str = "") -> None:
        """Record the holder of some steps. The group refuses if they have another holder than that or ``former``."""
        run = end.run
        command = PassSteps(
            RunId(run.id), run.generation, end.steps, holder.id, holder.generation, former
        )
        await self.routing.propose_for_run(command.run_id, command.encode())

    @rerouted
    async def _read(self, run_id: str) -> dict[str, Holder]:
        """Return the holders that a run has recorded, by the path of the step."""
        # The cluster's format has no such records until its upgrade is finished.
        if not self.routing.supports("saga_holders"):
            return {}
        rows = await self._method.on_group(await self.routing.find_group(run_id), run_id)
        return {path: Holder(*holder) for path, *holder in rows}

    async def _read_here(self, run_id: str) -> list[list[Any]]:
        checked_id, routing = runs.check_known_id(run_id), self.routing
        group = await routing.find_group(checked_id)
        routing.check_here([group])
        # Wait until this replica is up to date. The group may leave this node meanwhile, hence the second check.
        await routing.barrier(group)
        routing.check_here([group])
        holders = saga_holders.of_run(routing.state(group), checked_id)
        return [[path, *holder] for path, holder in holders.items()]
