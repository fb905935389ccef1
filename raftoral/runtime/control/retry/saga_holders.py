"""Passes the right to compensate a step to a fork, or back to a run that is retried.

A *fork* is a new run that starts from a copy of another's history. To *compensate* a step is to undo it, as a refund
undoes a charge.

An order is terminated after its charge, and forked twice. Both forks would have a copy of the charge, and cancelling
both would refund it twice. So only one run at a time may compensate a step: its *holder*. Each run records to which
fork it has passed a step (`raftoral.machines.starts.saga_holders`), and those records form a chain:

    order-7  --charge-->  fork-a (terminated before it undid anything)  --charge-->  fork-b

A further fork of order-7, or its retry, can take the charge only if every later run of the chain was *discarded*:
terminated before it undid anything. The runs may be in different Raft groups, so this module follows the chain from
outside, and changes its last record with the command `PassSteps`.

A run gets a new history each time it is retried or continues as new, and its *generation* numbers those histories. A
record, a `Holder`, names the fork and the generation in which it got the step.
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
        # Let other nodes call `_read_here`, for the runs whose groups they do not have.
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
        # Take the chain order-7 -> fork-a, and a retry of order-7. First record in fork-a that the steps go to order-7,
        # so that no fork of fork-a can take them. The retry will begin the next generation of order-7.
        for each in await self._follow(run, [*own], run.id):
            if each.run.id != run.id:
                await self._pass(each, Holder(run.id, run.generation + 1))
        # Then delete the records of order-7 itself, which forbid its retry. One command can name only one former
        # holder.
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
        # The steps, by the run that they were passed to. None stands for those whose chain ends at this run.
        by_holder: defaultdict[Holder | None, list[str]] = defaultdict(list)
        for path in steps:
            holder = holders.get(path)
            # The chain ends here in three cases. The step was never passed on. Or the receiver has it already, from an
            # earlier attempt of this request. Or the record leads back into the chain, because `take_back` was
            # interrupted between its two parts.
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
            # `has_undone` judges by the holder's current history. If the holder has begun another since it got the
            # step, it may have undone the step in the earlier one.
            is_untouched = run.generation == holder.generation
            if is_untouched and run.status == runs.TERMINATED and not await self.has_undone(run):
                return run
            advice = "It may have undone that step. Retry or fork that run instead"
            if is_untouched and not run.ended:
                advice = "Continue with that run, or discard it with `raftoral terminate`"
        raise UsageError(f"{saga_holders.explain(path, holder.id)}. {advice}")

    async def _pass(self, end: _ChainEnd, holder: Holder, former: str = "") -> None:
        """Record in ``end.run`` that its steps have gone to ``holder``.

        The Raft group refuses if a step's record names a run other than ``holder`` or ``former``. So of two concurrent
        forks, only one gets the step.
        """
        run = end.run
        command = PassSteps(
            RunId(run.id), run.generation, end.steps, holder.id, holder.generation, former
        )
        await self.routing.propose_for_run(command.run_id, command.encode())

    @rerouted
    async def _read(self, run_id: str) -> dict[str, Holder]:
        """Return the holders that a run has recorded, by the path of the step."""
        # A cluster that is still being upgraded from a release without this feature has no such records.
        if not self.routing.supports("saga_holders"):
            return {}
        rows = await self._method.on_group(await self.routing.find_group(run_id), run_id)
        return {path: Holder(*holder) for path, *holder in rows}

    async def _read_here(self, run_id: str) -> list[list[Any]]:
        """Serve `_read` on a member of the run's group. Each row is ``[path, holder's id, generation]``."""
        checked_id, routing = runs.check_known_id(run_id), self.routing
        group = await routing.find_group(checked_id)
        routing.check_here([group])
        # Wait until this replica is up to date. The group may leave this node meanwhile, hence the second check.
        await routing.barrier(group)
        routing.check_here([group])
        holders = saga_holders.of_run(routing.state(group), checked_id)
        return [[path, *holder] for path, holder in holders.items()]
