"""What one node knows about each table of the application that is watched for lost commits.

A transactional step commits a *row* with its result. If a failover of the database loses the debit of transfer-7, the
history has a step that the table lacks, and the run must not continue (`raftoral.runtime.transactions.row_guard`). The
node's Raft groups have the histories, and `raftoral.transactions.loss_report` has the table. A `RowWatch` is where they
meet:

    the groups   add the steps that they apply to ``new``, and mark themselves as ``unscanned`` when they are loaded
    the report   takes those (`take_news`, `page`), and compares them with the table
    the report   names the runs that seem to lack a row (`suspect`), and later clears the others (`finish`)
    the guard    has the rows of a named run looked up before its next step

Here *the report* is the background task in `loss_report`, and *the guard* is `row_guard`. Each step is described by a
`Committed`, which has the key of its row.

Call all methods on the node's loop. The report does so through a helper that passes each method the node's `Routing`,
its access to the groups. That is why some methods are async, or take that argument without using it.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Any, Final

from raftoral.codec import unpack_trusted
from raftoral.ids import MANAGEMENT
from raftoral.machines.records import runs
from raftoral.replay.transactional import TABLES, services_of, table_of
from raftoral.runtime.transactions import committed_steps

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable, Iterable, Sequence
    from concurrent.futures import Future

    from raftoral.ids import GroupId, RunId
    from raftoral.interface.views import DamagedRunView
    from raftoral.registry.app import Registry
    from raftoral.replay.transactional import Committed, Loss
    from raftoral.runtime.base.routing import Routing

NEW_STEPS_MAX: Final = 100_000
"""Bounds `RowWatch.new` while no comparison takes the steps. The oldest ones are then dropped."""


class RowWatches:
    """The watches of one node, by table."""

    def __init__(self, registry: Registry) -> None:
        self._registry = registry
        # The application attaches a service to its registry for each database. A service's `watched` is an object that
        # identifies its table of rows, or None if that is not watched.
        tables = (getattr(each, "watched", None) for each in services_of(registry.attachments()))
        self.by_table = {each: RowWatch(self) for each in tables if each is not None}

    def of_activity(self, name: str) -> RowWatch | None:
        """Return the watch of the table in which the activity with this name has its rows."""
        registered = self._registry.activities.get(name)
        # A workflow may call a function that is not registered. `TABLES` knows those by their names.
        table: Hashable = table_of(registered.function) if registered else TABLES.get(name)
        return self.by_table.get(table)


class RowWatch:
    """The state of one table on one node."""

    def __init__(self, watches: RowWatches) -> None:
        self._watches = watches
        self.named: set[RunId] = set()
        """The runs that lack a row, or are suspected of it."""
        self.damaged: dict[str, DamagedRunView] = {}
        """What `raftoral show` says of each run that is known to have lost a step, by id. The report sets it."""
        # A group is loaded when this node gets its stored state, whose steps have not passed through `new`. The token
        # only tells one load from the next; see `finish`.
        self.unscanned: dict[GroupId, object] = {}
        """The groups whose stored histories have not been compared yet, each with a token of its last load."""
        self.new: deque[Committed] = deque(maxlen=NEW_STEPS_MAX)
        """The steps that the groups have applied since the last comparison."""
        self.look_up: Callable[[list[Committed]], Future[Loss]] | None = None
        """Compares steps with the table. It is set once the node has started."""

    def suspects(self, run_id: RunId) -> bool:
        """Return whether a run or one of its descendants is `named`."""
        # A descendant's id starts with that of its ancestor and a slash.
        return run_id in self.named or any(each.startswith(f"{run_id}/") for each in self.named)

    def candidates(self, steps: Iterable[Committed]) -> list[Committed]:
        """Return the steps that may belong to this table.

        The activity's name tells the table. A step of an encrypted run has only its encrypted call (``sealed_call``),
        so it is a candidate for every table.
        """
        of_activity = self._watches.of_activity
        return [each for each in steps if each.sealed_call or of_activity(each.activity) is self]

    async def own(self, routing: Routing, steps: Iterable[Committed]) -> list[Committed]:
        """Return the steps that belong to this table, decrypting their calls if necessary. Raises `CodecFailed`."""
        plain = []
        for each in steps:
            if each.sealed_call:
                # Decrypt the call.
                call: Any = await routing.encryption.open(unpack_trusted(each.sealed_call))
                # A call starts with the name of its activity.
                plain.append(each._replace(activity=str(call[0]), sealed_call=b""))
            else:
                plain.append(each)
        return self.candidates(plain)

    async def take_news(self, routing: Routing) -> tuple[list[Committed], dict[GroupId, object]]:
        """Return and clear `new`. Also return `unscanned`, without the groups that this node does not store."""
        new, groups = [*self.new], self.unscanned.items()
        self.new.clear()
        return new, {group: token for group, token in groups if routing.is_here(group)}

    async def groups(self, routing: Routing) -> list[GroupId]:
        """Return the groups on this node that store runs."""
        return [each for each in routing.groups() if each != MANAGEMENT and routing.is_here(each)]

    async def page(
        self, routing: Routing, group: GroupId, after: bytes
    ) -> tuple[list[Committed], bytes]:
        """Return the `candidates` in a group's next histories, and the next page's ``after``; empty at the end."""
        if not routing.is_here(group):
            return [], b""
        steps, after = committed_steps.page(routing.state(group), after)
        return self.candidates(steps), after

    async def suspect(self, _routing: Routing, steps: Iterable[Committed]) -> list[RunId]:
        """Add the runs of these steps to `named`, and return all runs in it."""
        self.named.update(each.run_id for each in steps)
        return [*self.named]

    async def current_steps(self, routing: Routing, run_ids: Sequence[RunId]) -> list[Committed]:
        """Return the `candidates` in some runs, as of the latest state of their groups."""
        groups = {run_id: await routing.find_group(run_id) for run_id in run_ids}
        for group in filter(routing.is_here, {*groups.values()}):
            await routing.barrier(group)
        steps = []
        for run_id, group in groups.items():
            if routing.is_here(group) and (run := runs.find(routing.state(group), run_id)):
                steps += committed_steps.of_run(routing.state(group), run)
        return self.candidates(steps)

    async def finish(
        self, _routing: Routing, scanned: dict[GroupId, object], cleared: set[RunId]
    ) -> None:
        """Record a comparison: the groups from `take_news` are scanned, and the runs in ``cleared`` lack no row."""
        self.named -= cleared
        # A group that was loaded again during the scan has a new token, and so stays unscanned.
        self.unscanned = dict(self.unscanned.items() - scanned.items())
