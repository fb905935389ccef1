"""Runs a node's background tasks for an application's database: delivery, purges and audits.

An application commits the start of order-7 together with its own data, as a row of a table, the *outbox*. The run's
*transactional activities* commit their results into a second table, `results`. Without background work the run would
never start, and both tables would grow for ever. So `Service.serve` starts these tasks for one database:

    relay.Relay    delivers the outbox, in *passes* over its pending rows, and marks each with a *receipt*.
                   `hints` ends the pause between two passes early, and an `OutboxClaim` keeps the relay away from
                   another cluster's outbox.
    Answers        tells a timer whether an earlier signal is pending; a `Watermark` does so for other nodes
    deliver_tasks  delivers the rows of Django's tasks
    LossReport     looks for committed steps that the database has lost, as in a failover, if `results` is *watched*
    Audit          finds refused rows, and runs that a restore has lost
    purging        deletes old rows

After the cluster is restored from a backup, the rows that it lacks are delivered again. The timers of restored runs
wait for one whole pass, since those rows may have the signals that beat them.

The tasks reach the database through a `BackgroundCaller`, whose ``execute(function, *args)`` calls the function with a
connection and a deadline. They reach the cluster through ``node.with_receipts``, which calls a function with the node's
service for outboxes. A ``record`` shows a task's health in the node's status.
"""

from __future__ import annotations

import asyncio
import random
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from raftoral.advice import slips
from raftoral.errors import (
    RaftoralError,
    StorageFailed,
    UsageError,
)
from raftoral.registry import local_outboxes
from raftoral.replay.effects import as_span
from raftoral.replay.slips.reporting import refuse_at
from raftoral.runtime.base import background
from raftoral.runtime.transactions.database_notes import (
    READ_ONLY_DATABASE,
    REPORT_EVERY_S,
)
from raftoral.runtime.transactions.outbox_questions import Questions
from raftoral.runtime.transactions.receipts import Receipts
from raftoral.transactions import (
    hints,
    outbox,
    primaries,
    purging,
    refused_rows,
    relay,
)
from raftoral.transactions.answers import Answers
from raftoral.transactions.audit import Audit
from raftoral.transactions.background_calls import (
    SCAN_RESPONSE_S,
    BackgroundCaller,
    DatabaseTimeout,
    Source,
)
from raftoral.transactions.claims import OutboxClaim
from raftoral.transactions.commit_dates import CommitDates
from raftoral.transactions.database import IN_MEMORY, POSTGRESQL, log
from raftoral.transactions.database import now as wall_ms
from raftoral.transactions.loss_report import LossReport
from raftoral.transactions.standby_notes import has_long_wait, read_only_note
from raftoral.transactions.standbys import NotReplicated
from raftoral.transactions.task_relay import deliver_tasks
from raftoral.transactions.watermarks import Watermark

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Hashable, Sequence
    from datetime import timedelta

    from raftoral.replay.effects import Span
    from raftoral.runtime.node import Local
    from raftoral.transactions.database import Database
    from raftoral.transactions.refused_rows import RefusedRow

WITNESS_S: Final = 3.0
"""How long the start of a node waits for `Service.last_receipts`."""

PURGE_EVERY_S: Final = 3600.0
PURGE_RETRY_S: Final = 300.0


class Service:
    """The background work of a node or a worker for one database. `serve` runs it."""

    def __init__(
        self,
        database: Callable[[], Database],
        *,
        has_outbox: bool,
        purge_after: Span | None,
        invalid_rows: str = "wait",
        missing_rows: str | None = "park",
        table: Hashable = None,
        has_tasks: bool = False,
        register_advice: str = "",
        greenlet: Callable[[Callable[[], Any]], Awaitable[Any]] | None = None,
    ) -> None:
        """Check the options. Raises `UsageError`.

        - ``database``, ``greenlet``: how to reach the database; see `Source`.
        - ``purge_after``: the age at which rows are deleted; None for never.
        - ``invalid_rows``: whether a row whose value is invalid waits for a deploy, or is refused.
        - ``missing_rows``: whether a run is blocked ("park") if the database has lost one of its commits.
        - ``table``: the object by which transactional functions name this database (`Mark.table`), by default this one.
        - ``register_advice``: is logged for a row whose workflow is unknown.
        """
        if missing_rows not in (None, "park", "ignore"):
            raise UsageError(f'`missing_rows` must be "park" or "ignore", not {missing_rows!r}')
        self._table = self if table is None else table
        self._ignores_losses = missing_rows == "ignore"
        self._source = Source(database, greenlet)
        self.has_outbox, self._has_tasks = has_outbox, has_tasks
        self._register_advice = register_advice
        if invalid_rows not in ("wait", "refuse"):
            raise UsageError(f'`invalid_rows` must be "wait" or "refuse", not {invalid_rows!r}')
        self._keeps_invalid = invalid_rows == "wait"
        self._purge_after = None if purge_after is None else as_span(purge_after)
        if self._purge_after is not None and self._purge_after.total_seconds() <= 0:
            raise UsageError(f"`purge_after` must be longer than zero, not {purge_after!r}")

    @property
    def watched(self) -> Hashable:
        """The ``table``, if nodes look for the commits that it has lost; otherwise None."""
        database = self._bound_database()
        # A database with one shared connection, or in memory, belongs to a test. No failover or restore sets it back,
        # and a poll would disturb the application's transactions.
        is_of_test = database is not None and (
            database.shares_connection or database.database_name == IN_MEMORY
        )
        return None if self._ignores_losses or is_of_test else self._table

    @property
    def has_work(self) -> bool:
        """Whether there is an outbox to deliver, or a table to purge."""
        return self.has_outbox or self._purge_after is not None

    def check_pool(self) -> None:
        """Raise `UsageError` if a node's work would commit the application's transactions."""
        database = self._bound_database()
        if self.has_work and database is not None and database.shares_connection:
            raise UsageError(
                "a StaticPool has only one connection, so a node that delivers its outbox or purges its tables would "
                "commit your open transactions. Use the default pool, and for SQLite a file"
            )

    def check_delivered(self) -> None:
        """Raise `UsageError` if nodes run in this process, and none of them delivers this outbox."""
        delivered = local_outboxes.services()
        # None means that this process has no node, so its rows are delivered elsewhere.
        if delivered is None or self in delivered:
            return
        ours = self._source.database()
        theirs = (each._bound_database() for each in delivered)  # noqa: SLF001
        # Another `Service` may deliver the same table. One whose database is not known yet gets the benefit of the
        # doubt.
        if not any(each is None or outbox.may_be_same(ours, each) for each in theirs):
            # This raises, unless the application's calling line has a comment that allows it.
            refuse_at(
                slips.caller(),
                f"nothing would deliver this: no node of this process has the outbox {ours.plain_name('outbox')} of "
                f"the database {ours.label}. Add its `Transactions` to `Registry.of(...)`, unless the outbox belongs "
                "to another cluster",
            )

    def _bound_database(self) -> Database | None:
        with suppress(UsageError):  # A sessionmaker may get its engine later.
            return self._source.database()
        return None

    async def serve(self, node: Local) -> None:
        """Deliver, purge and audit until cancelled."""
        # `caught_up` is set after the first `Relay.recover`, which makes the rows pending again that a restored
        # cluster lacks. Purges wait for it.
        caught_up, audit = asyncio.Event(), Audit(node, self._source, has_outbox=self.has_outbox)
        claim = OutboxClaim(node, self._source)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(audit.run())
            # A worker stores no histories, and makes neither of these reports.
            if node.has_histories:
                tasks.create_task(_report_read_only(node, self._source, self.has_outbox))
            # `watch` gives the committed steps in this node's histories. There is none if the table is not watched.
            if node.has_histories and (watch := node.row_watch(self.watched)):
                tasks.create_task(LossReport(node, self._source, watch).run())
            if self.has_outbox:
                tasks.create_task(self._deliver(node, caught_up, audit, claim))
            else:
                # A relay requests the first audit, and lets purges and restored timers go on. Without one, do that now.
                audit.requested.set()
                caught_up.set()
                tasks.create_task(_report_first_pass(node))
            if self._has_tasks:
                label = f"{self._source.database().label} (tasks)"
                record = node.background.add(background.OUTBOX, label, is_loop=True)
                tasks.create_task(deliver_tasks(node, self._source, record, claim))
            if self._purge_after is not None:
                tasks.create_task(self._purge(node, caught_up, claim))

    async def last_receipts(self) -> list[tuple[str, int]]:
        """Return the cluster and the time in the newest receipts; none if the database does not respond at once."""
        # A node calls this as it starts. If a row was delivered after its log ends, its data folder is an older copy.
        caller = BackgroundCaller(self._source, polls="outbox")
        try:
            async with asyncio.timeout(WITNESS_S):
                rows = await caller.execute(outbox.latest_receipts)
        except Exception:
            # A database that cannot be read proves nothing, and the relay reports it.
            return []
        finally:
            await caller.close()
        return [(receiver, at) for _, receiver, at in rows if receiver]

    async def resendable_rows(self, since: int) -> list[RefusedRow]:
        """Return the refused rows that `raftoral resend` may send again; see `refused_rows.find`."""
        async with self._caller_of_command() as caller:
            return await caller.execute(partial(refused_rows.find, resendable=True), since)

    async def resend(self, rows: Sequence[RefusedRow]) -> None:
        """Make refused rows pending again."""
        async with self._caller_of_command() as caller:
            await caller.run(partial(refused_rows.resend, rows=rows))

    @asynccontextmanager
    async def _caller_of_command(self) -> AsyncIterator[BackgroundCaller]:
        """Yield a connection for an operator's command. The block's errors become `StorageFailed`."""
        caller = BackgroundCaller(self._source, SCAN_RESPONSE_S)
        try:
            yield caller
        except Exception as error:
            cause = await self._explain(caller, error)
            raise StorageFailed(f"cannot use the outbox: {cause}") from error
        finally:
            await caller.close()

    def _label(self) -> str:
        database = self._bound_database()
        return "unbound" if database is None else database.label

    def _new_record(self, node: Local, task: str) -> background.TaskRecord:
        return node.background.add(task, self._label(), is_loop=True)

    async def _deliver(
        self, node: Local, caught_up: asyncio.Event, audit: Audit, claim: OutboxClaim
    ) -> None:
        """Make passes over the outbox until cancelled."""
        caller = BackgroundCaller(self._source, polls="outbox")
        record = self._new_record(node, background.OUTBOX)
        # A due timer asks whether an earlier signal for its run is pending. A worker has no timers, so it gets no
        # questions.
        questions = node.questions_to(self) or Questions()
        answers = Answers(questions, caller)
        answering = asyncio.create_task(answers.answer_promptly())
        delivery = relay.Relay(
            node,
            caller,
            audit.other_clusters,
            claim,
            questions.note_progress,
            CommitDates(self._source),
            keeps_invalid=self._keeps_invalid,
            register_advice=self._register_advice,
            is_watched=self.watched is not None,
        )
        listener = hints.Listener(self._source.database)
        watermark = Watermark(node, caller)

        async def one_pass() -> float:
            """Make one pass, and return the seconds until the next."""
            await delivery.recover()
            caught_up.set()
            await answers.answer_all()
            delay = await delivery.deliver_pending()
            await delivery.record_pass(self._source)
            # Tell the cluster up to what time no signal is pending here, for timers on nodes without this database.
            await watermark.report(delivery.done_until, delivery.started_at)
            if delivery.needs_audit:
                delivery.needs_audit = False
                audit.requested.set()
            return delay

        record.set_lag(0)
        try:
            await self._repeat_passes(node, one_pass, delivery, caller, questions, record, listener)
        finally:
            listener.close()
            answering.cancel()
            await caller.close()

    async def _repeat_passes(
        self,
        node: Local,
        one_pass: Callable[[], Awaitable[float]],
        delivery: relay.Relay,
        caller: BackgroundCaller,
        questions: Questions,
        record: background.TaskRecord,
        listener: hints.Listener,
    ) -> None:
        """Call ``one_pass`` for ever, with pauses, and report its failures and its progress."""
        # `logged` is the class of the error that was logged last, so that an outage is not logged at each pass.
        is_first_pass, logged = True, ""
        while True:
            try:
                delay = await record.watch(one_pass())
            except Exception as error:
                questions.note_failure()
                if type(error).__name__ != logged:
                    cause = await self._explain(caller, error)
                    log.warning("the outbox is not being delivered: %s", cause)
                logged, delay = type(error).__name__, relay.RETRY_S
            else:
                record.set_lag((wall_ms() - delivery.done_until) / 1000)
                caller.reset_deadline()
                if logged:
                    log.info("the outbox is being delivered again")
                logged = ""
                # The timers of restored runs wait for this report, and so for the rows that may beat them. Put it off
                # while a signal that has just arrived may yet make its run cancel a child whose timer is due.
                if is_first_pass and not delivery.awaits_reactions:
                    await _report_first_pass(node)
                    is_first_pass = False
            # A new row may end the pause early, unless the database fails, or passes are expensive.
            if logged or delay > relay.POLL_S:
                await asyncio.sleep(delay)
            else:
                await listener.pause(delay)

    async def _explain(self, caller: BackgroundCaller, error: Exception) -> str:
        """Describe an error, or its cause if that is a missing table."""
        if not isinstance(error, DatabaseTimeout):
            with suppress(Exception):
                if not await caller.run(lambda database: database.columns("outbox")):
                    return outbox.describe_missing_table(self._source.database())
        return f"{type(error).__name__}: {str(error).partition(chr(10))[0]}"

    async def _purge(self, node: Local, caught_up: asyncio.Event, claim: OutboxClaim) -> None:
        """Delete old rows about once an hour, until cancelled."""
        age, every_s = self._purge_after, PURGE_EVERY_S
        caller = BackgroundCaller(self._source, SCAN_RESPONSE_S)
        record = self._new_record(node, background.PURGE)
        assert age is not None
        purge = partial(self._purge_once, node, asyncio.get_running_loop(), age)
        try:
            await caught_up.wait()  # A restored cluster needs the rows that it has lost.
            while True:
                # At random times, so that nodes take turns, and one that restarts often still purges.
                share = random.uniform(0.1, 1)  # noqa: S311
                await asyncio.sleep(share * min(every_s, age.total_seconds()))
                try:
                    # Skip an outbox that seems to be another cluster's, and a restored cluster that no operator has
                    # reopened yet. The rows may belong to runs that this cluster lacks.
                    if not (claim.is_held or await node.with_receipts(lambda on: on.is_closed())):
                        await record.watch(caller.run(purge))
                except Exception as error:
                    log.warning(
                        "cannot purge the results of transactional activities in the database %s: %s",
                        self._label(),
                        error,
                    )
                    every_s = PURGE_RETRY_S
                else:
                    every_s = PURGE_EVERY_S
                    caller.reset_deadline()
        finally:
            await caller.close()

    def _purge_once(
        self, node: Local, loop: asyncio.AbstractEventLoop, age: timedelta, database: Database
    ) -> None:
        """Delete the rows that are older than ``age``, and no longer needed."""

        # This code is synchronous, so it submits the node's coroutine to the event loop, and waits for that.
        def call_node(method: str, run_id: str) -> Any:
            response = getattr(node, method)(run_id)
            return database.wait(asyncio.run_coroutine_threadsafe(response, loop))

        try:
            # The purge's commit would wait for the standby too, so each try would leave another session hanging.
            if _commits_wait(database):
                raise NotReplicated
            has_results_table = bool(database.columns("results"))
            if has_results_table:
                with primaries.unless_read_only():
                    purging.purge(database, call_node, age, is_watched=self.watched is not None)
        finally:
            database.disconnect()


def _commits_wait(database: Database) -> bool:
    """Return whether commits have long been waiting for a synchronous standby."""
    if database.vendor == POSTGRESQL:
        with suppress(Exception), database.autocommit():  # The role may not see other sessions.
            return has_long_wait(database)
    return False


async def _report_first_pass(node: Local) -> None:
    """Let the timers of restored runs fire, as far as one database is concerned."""
    with suppress(RaftoralError):  # The node is stopping.
        await node.report_redelivery()


async def _report_read_only(node: Local, source: Source, has_outbox: bool) -> None:
    """Give `raftoral doctor` a note while the database refuses this process's writes. This executes no statement."""
    was_read_only = False
    while True:
        await asyncio.sleep(REPORT_EVERY_S)
        with suppress(RaftoralError):  # The node is stopping, or the engine is not bound yet.
            database = source.database()
            is_read_only, steps_fail = primaries.recent_refusals(database)
            # Without an outbox, only failed steps count. It does no harm if a replica has refused a purge.
            if not has_outbox:
                is_read_only = steps_fail
            # One more report, without notes, clears the note when the database accepts writes again.
            if is_read_only or was_read_only:
                notes = [read_only_note(database.label, steps_fail=steps_fail)]
                # The node keeps notes by this name, and each report replaces those that it has under that name.
                table = f"{database.label} {database.plain_name('results')} {READ_ONLY_DATABASE}"
                await node.with_receipts(
                    partial(Receipts.report_notes, table=table, notes=notes if is_read_only else [])
                )
            was_read_only = is_read_only
