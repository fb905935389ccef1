"""Reports the committed steps that a database has lost, and serves the look-ups of runs; see `missing_rows`.

Each new step is compared with the table once. A database loses its newest commits first, so a few *witnesses* among
those are compared again at each poll. All stored histories are scanned only when a group is loaded, after an error of
the database, and when one of those steps is missing.
"""

from __future__ import annotations

import asyncio
import heapq
import re
import time
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeVar

from raftoral.errors import RaftoralError, RunConflict
from raftoral.interface.explanations import plural
from raftoral.machines.children import lineage
from raftoral.runtime.control.database_notes import MISSING_ROWS, Note
from raftoral.runtime.execution.restores.row_guard import step_names
from raftoral.transactions import missing_rows
from raftoral.transactions.background_calls import BackgroundCaller
from raftoral.transactions.database import log
from raftoral.values import instant_of

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Iterable

    from raftoral.ids import GroupId, RunId
    from raftoral.replay.transactional import Committed, Loss
    from raftoral.runtime.execution.restores.row_watches import RowWatch
    from raftoral.runtime.node import Local
    from raftoral.transactions.background_calls import Source

T = TypeVar("T")

POLL_S: Final = 5.0
POLL_MAX_S: Final = 60.0
RETRY_S: Final = 1.0
"""How long a look-up that has failed keeps its run from starting the next."""

WITNESSES: Final = 32
RUNS_PER_READ: Final = 20
NAMED_MAX: Final = 20

_REMEDY: Final = (
    "The database has gone back, or something other than a purge has deleted the rows. The log names all runs. To "
    "repeat everything, stop the nodes and `raftoral restore` a backup that is older than the last commit that the "
    "database still has, which may be well before that time. Or decide for each run. A live one parks at its next "
    "step, and `raftoral show RUN` then has the choices. For an ended one, read `raftoral history RUN`, redo its lost "
    "steps by hand unless a fork has redone them, and `raftoral delete` its top-level run to end this warning. If the "
    'rows are deleted on purpose, set `missing_rows="ignore"`'
)


class LossReport:
    """Compares one table with the histories on one node."""

    def __init__(self, node: Local, source: Source, watch: RowWatch) -> None:
        self._node, self._source, self._watch = node, source, watch
        self._caller = BackgroundCaller(source)
        self._witnesses: list[Committed] = []
        self._lost: dict[RunId, list[Committed]] = {}
        self._needs_scan = False
        self._logged_error = ""

    async def run(self) -> None:
        """Report until cancelled."""
        loop = asyncio.get_running_loop()
        self._watch.look_up = lambda steps: asyncio.run_coroutine_threadsafe(
            self._look_up_for_run(steps), loop
        )
        try:
            while True:
                started_at = time.monotonic()
                try:
                    await self._compare()
                except Exception as error:
                    self._needs_scan = True
                    self._log_error(error)
                else:
                    self._logged_error = ""
                    self._caller.reset_deadline()
                with suppress(
                    RaftoralError
                ):  # The node is stopping, or the engine is not bound yet.
                    await self._report()
                spent_s = time.monotonic() - started_at
                await asyncio.sleep(min(POLL_MAX_S, max(POLL_S, 5 * spent_s)))
        finally:
            self._watch.look_up = None
            await self._caller.close()

    async def _look_up_for_run(self, steps: list[Committed]) -> Loss:
        try:
            return await self._look_up(steps)
        except Exception as error:
            self._log_error(error)
            await asyncio.sleep(RETRY_S)
            raise

    async def _look_up(self, steps: list[Committed]) -> Loss:
        return await self._caller.run(partial(missing_rows.look_up, steps=steps))

    def _log_error(self, error: Exception) -> None:
        if type(error).__name__ != self._logged_error:
            self._logged_error = type(error).__name__
            log.warning(
                "cannot look for the rows of committed steps, and the steps that need them wait: %s: %s",
                self._logged_error,
                str(error).partition("\n")[0],
            )

    async def _on_node(self, method: Callable[..., Coroutine[Any, Any, T]], *args: Any) -> T:
        return await self._node.with_routing(lambda routing: method(routing, *args))

    async def _find(self, steps: list[Committed]) -> list[Committed]:
        """Return those of the `RowWatch.candidates` that are lost, and take witnesses from the others."""
        if not steps:
            return []
        missing = (await self._look_up(steps)).steps
        present = {*self._witnesses, *steps}.difference(missing)
        self._witnesses = heapq.nlargest(WITNESSES, present, key=lambda each: each.at)
        return await self._on_node(self._watch.own, missing) if missing else []

    async def _compare(self) -> None:
        watch = self._watch
        await self._caller.run(missing_rows.create_marker)
        new, unscanned = await self._on_node(watch.take_news)
        missing = await self._find([*{*self._witnesses, *new}])
        groups: Iterable[GroupId] = unscanned
        if missing or self._needs_scan:
            groups = await self._on_node(watch.groups)
        await self._on_node(watch.suspect, missing)
        for group in groups:
            await self._scan(group)
        # A run may have completed and been purged since its steps were read, so only a second reading counts.
        suspects, lost = await self._on_node(watch.suspect, []), []
        for start in range(0, len(suspects), RUNS_PER_READ):
            run_ids = suspects[start : start + RUNS_PER_READ]
            lost += await self._find(await self._on_node(watch.current_steps, run_ids))
        self._set_lost(lost)
        await self._on_node(watch.finish, unscanned, {*suspects}.difference(self._lost))
        self._needs_scan = False

    async def _scan(self, group: GroupId) -> None:
        after = b""
        while True:
            steps, after = await self._on_node(self._watch.page, group, after)
            if missing := await self._find(steps):
                await self._on_node(self._watch.suspect, missing)
            if not after:
                return

    def _set_lost(self, steps: list[Committed]) -> None:
        known, self._lost = self._lost, {}
        for each in sorted(steps, key=lambda each: (each.at, each.position)):
            self._lost.setdefault(each.run_id, []).append(each)
        for run_id, lost in self._lost.items():
            if not {each.path for each in lost} <= {each.path for each in known.get(run_id, ())}:
                log.error(
                    "run %s: the database %s has lost the SQL of its committed steps, from event %d on: %s",
                    run_id,
                    self._source.database().label,
                    lost[0].position,
                    ", ".join(each.path for each in lost),
                    extra={"run": run_id},
                )

    async def _report(self) -> None:
        database, notes = self._source.database(), []
        label = database.label.encode("utf-8", "backslashreplace").decode()
        if self._lost:
            runs = [*self._lost.values()]
            names = [
                f"{steps[0].run_id} ({step_names(steps)}, from event {steps[0].position})"
                for steps in runs[:NAMED_MAX]
            ]
            more = f" and {len(runs) - NAMED_MAX} more" if len(runs) > NAMED_MAX else ""
            text = (
                f"the database {label} has lost {plural(sum(map(len, runs)), 'committed step')} of "
                f"{plural(len(runs), 'run')}, from {instant_of(runs[0][0].at):%Y-%m-%dT%H:%M:%SZ} on: "
                f"{', '.join(names)}{more}"
            )
            notes.append(Note(MISSING_ROWS, text, _REMEDY))
        table = f"{label} {database.plain_name('results')} {MISSING_ROWS}"
        await self._node.with_receipts(lambda each: each.report_notes(table, notes))


async def check_join(node: Local, caller: BackgroundCaller, run_id: str) -> None:
    """Raise `RunConflict` if the row that started a run is lost. A new row with that id is then other work."""
    receipt = await node.with_receipts(lambda each: each.receipt(run_id))
    request = lineage.of_top_level(receipt.lineage)
    if not re.fullmatch("[0-9a-f]{32}", request):
        return  # No outbox has started it.
    started_at = (await node.show(run_id)).started_at
    if await caller.execute(missing_rows.lacks_start, run_id, request, started_at):
        raise RunConflict(
            f"run {run_id} was started by an earlier row, which the database has lost; start this work under another id"
        )
