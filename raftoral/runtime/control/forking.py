"""Retries failed runs, and forks new runs from an earlier point in a history.

A retry *cuts* a history: it keeps some events, and drops those of the steps to attempt again.
The state machine decides which events are kept; see `raftoral.machines.generations`.

A *generation* is the part of a run between two retries or restarts; each has its own history. A fork inherits the
signals and updates in its copied events. They were sent to its source, so the fork cannot receive them again.
"""

from __future__ import annotations

from contextlib import closing, suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final, cast

from raftoral.errors import NonDeterminismError, ResultExpired, Unavailable, UnknownRun, UsageError
from raftoral.ids import MANAGEMENT, GroupId, Index, Position, RunId, Version
from raftoral.machines import mail, runs
from raftoral.machines.commands import Adopt, RetryRun
from raftoral.machines.retry import truncation
from raftoral.registry import catalog
from raftoral.replay.history import ChildEnded, ChildRequested, MailReceived, SignalReceived, decode
from raftoral.replay.interpreter import Replay
from raftoral.runtime.base.sealing import is_encrypted
from raftoral.runtime.control import refusals
from raftoral.runtime.visibility.lookup import is_unstarted

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftoral.kv import Reader
    from raftoral.replay.history import Event
    from raftoral.runtime.control.starts import Starts
    from raftoral.runtime.history.histories import Histories
    from raftoral.runtime.views import HistoryView, RunView
    from raftoral.runtime.visibility.lookup import Lookup

UNSTARTED: Final = (
    "its start was refused. Correct the cause, then start the workflow yourself, or use "
    "`raftoral schedule backfill` for a scheduled run"
)


@dataclass(frozen=True, slots=True)
class ForkService:
    """Handles the retry and fork requests of one node."""

    lookup: Lookup
    histories: Histories
    starts: Starts

    def __post_init__(self) -> None:
        self.starts.routing.serve("run.copied", self._serve_copied)

    async def retry(self, run_id: str, generation: int | None, new_keys: bool, by: str = "") -> int:
        """Retry a run that ended without completing, and return its new generation.

        ``generation`` is the generation that failed, or None for the current one. Retrying the same generation
        again has no effect. With ``new_keys``, no attempt reuses an earlier idempotency key. Raises `UsageError`
        if the retry would not attempt any step.

        ``by`` names the requester, for the run's audit trail.
        """
        checked_id = runs.check_known_id(run_id)
        run = await self.lookup.show(checked_id)
        generation = run.generation if generation is None else generation
        if generation == run.generation and (reason := await self._retry_refusal(run)):
            raise UsageError(f"a retry cannot continue run {run.id}: {reason}")
        routing = self.starts.routing
        routing.check_room(routing.group_of(checked_id))
        keeps_refusals = routing.supports("retry.keeps_refusals")
        command = RetryRun(
            checked_id, generation, new_keys, self._is_thorough(), keeps_refusals=keeps_refusals
        ).encode()
        await routing.propose_for_run(checked_id, command, by)
        return (
            generation + 1
        )  # A duplicate gets the same response, even if the run has continued since.

    def _is_thorough(self) -> bool:
        """Return whether the cluster's format allows the newer rules for cutting a history (`truncation.find_cut`)."""
        return self.starts.routing.supports("retry.thorough")

    async def add_retry_refusal(self, run: RunView) -> RunView:
        """Add `RunView.retry_refusal` to a view. It stays empty if that cannot be determined now."""
        if run.ended and not run.unconfirmed:
            with suppress(Unavailable, UnknownRun, ResultExpired):
                return replace(run, retry_refusal=await self._retry_refusal(run))
        return run

    async def _retry_refusal(self, run: RunView) -> str:
        """Explain why a retry cannot help, and what to do instead. Return "" if it may help."""
        if not run.ended or run.status == runs.COMPLETED:
            return ""
        if is_unstarted(run):
            return UNSTARTED
        view = await self.histories.stored_history(run.id, local=False, generation=run.generation)
        events = [*map(decode, view.events)]
        try:
            cut = truncation.find_cut(events, thorough=self._is_thorough())
        except UsageError:
            return refusals.explain_refused_cut(run.id, events)
        if (inherited := await self._first_inherited(run, events, cut)) is not None:
            return refusals.explain_inherited_message(run.id, events, inherited)
        if run.status != runs.FAILED or cut.retries_compensations or cut.undone:
            return ""
        if self._can_move_to_amendment(view, cut):
            return ""
        if not cut.dropped or (cut.cleanup and not cut.causes):
            return refusals.explain_own_failure(run.id, events, is_upgraded=self._is_thorough())
        children = {each.path: each.id for each in events if isinstance(each, ChildRequested)}
        reason = ""
        for event in (events[at] for at in sorted(cut.causes)):
            if not isinstance(event, ChildEnded):
                return ""
            if not (reason := await self._child_refusal(children[event.path])):
                return ""
        return reason

    async def _child_refusal(self, child: str) -> str:
        """Explain why retrying a child run cannot help. Return "" if it may, or if the child is gone."""
        try:
            reason = await self._retry_refusal(await self.lookup.show(child))
        except (UnknownRun, ResultExpired):
            return ""
        return reason and f"its child {child} would fail again: {reason}"

    def _can_move_to_amendment(self, view: HistoryView, cut: truncation.Cut) -> bool:
        """Return whether a run's code was amended, and the retried run may move to the new code.

        Only plain `.rwf` histories are checked here. Python code is not run outside an executor's watchdog.
        """
        deployed = catalog.find(self.starts.routing.topology, view.name, view.version)
        if deployed is None or deployed.meaning_hash == view.meaning_hash:
            return False
        if deployed.kind == "python" or is_encrypted(view.events):
            return True
        kept = [view.events[at] for at in cut.kept]
        replay = Replay(RunId(view.run_id), self.starts.loader.start(deployed), known=kept)
        with closing(replay):
            try:
                replay.feed_all(kept)
            except NonDeterminismError:
                return False
        return True

    async def _first_inherited(
        self, run: RunView, events: Sequence[Event], cut: truncation.Cut
    ) -> int | None:
        """Return the position of the first dropped message that came with a fork; None if there is none."""
        received = [at for at in cut.dropped if isinstance(events[at], MailReceived)]
        routing, group = self.starts.routing, GroupId(run.group)
        if not received:
            return None
        if routing.is_here(group):
            copied = await self._serve_copied(run.id)
        elif routing.supports("fork_origins"):
            copied = cast("bool", await routing.call_group(group, "run.copied", [run.id]))
        else:
            return None  # The group refuses the retry itself.
        return received[0] if copied else None

    async def _serve_copied(self, run_id: str) -> bool:
        """Return whether a retry of a run in a local group would drop a message that came with a fork."""
        checked_id, routing = runs.check_known_id(run_id), self.starts.routing
        group = routing.group_of(checked_id)
        routing.check_here([group])
        run = await self.lookup.find_latest(group, checked_id)
        if run.live or not run.source:
            return False
        state = routing.state(group)
        events = [*map(decode, runs.history(state, run.id))]
        dropped = truncation.find_cut(events, thorough=self._is_thorough()).dropped
        return any(
            isinstance(event := events[at], MailReceived) and not _was_sent_to(state, run.id, event)
            for at in dropped
        )

    async def fork(self, source_id: str, position: int, run_id: str, version: int | None) -> RunId:
        """Start a run from the first ``position`` events of another run, and return its id.

        The new run uses the same version, or another ``version`` that is compatible with those events.
        Raises `UsageError` if the source later compensated a step whose result the fork would keep.
        """
        source, events, times = await self.histories.prefix(source_id, position)
        if is_unstarted(await self.lookup.show(source.id)):
            raise UsageError(f"run {source.id} cannot be forked: {UNSTARTED}")
        definition = await self.starts.definitions.find(source.name, version or source.version)
        checked_id = runs.check_run_id(run_id)
        whole = await self.histories.stored_history(
            source.id, local=False, generation=source.generation
        )
        reason = refusals.explain_refused_fork(source.id, [*map(decode, whole.events)], position)
        if reason and not await self._exists(checked_id):  # A duplicate request joins its fork.
            raise UsageError(reason)
        routing = self.starts.routing
        routing.check_room(routing.group_of(checked_id))
        command = Adopt(
            checked_id,
            RunId(source.id),
            Position(position),
            source.generation,
            definition.name,
            Version(definition.version),
            definition.meaning_hash,
            Index(routing.applied(MANAGEMENT)),
            events,
            self.starts.loader.search(definition),
            [*times],
            *self.starts.retention(definition),
            renews=self._is_thorough(),
        )
        await routing.propose(routing.group_of(checked_id), command.encode())
        return checked_id

    async def _exists(self, run_id: RunId) -> bool:
        try:
            await self.lookup.show(run_id)
        except (UnknownRun, ResultExpired):
            return False
        return True


def _was_sent_to(state: Reader, run_id: RunId, event: MailReceived) -> bool:
    """Return whether a received message was sent to this run itself, rather than inherited by a fork."""
    kind = mail.SIGNAL if isinstance(event, SignalReceived) else mail.UPDATE
    return state.get(kind.seen_key(run_id, event[1])) is not None
