"""Retries failed runs, and forks new runs from an earlier point in a history.

The state machine decides which events are kept; see `raftoral.machines.generations`.
"""

from __future__ import annotations

from dataclasses import dataclass
from shlex import quote
from typing import TYPE_CHECKING

from raftoral.errors import ResultExpired, UnknownRun, UsageError
from raftoral.ids import MANAGEMENT, Index, Position, RunId, Version
from raftoral.machines import runs
from raftoral.machines.commands import Adopt, RetryRun
from raftoral.machines.retry import causes, truncation
from raftoral.registry import catalog
from raftoral.replay.history import ChildEnded, ChildRequested, decode

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftoral.replay.history import Event
    from raftoral.runtime.control.starts import Starts
    from raftoral.runtime.history.histories import Histories
    from raftoral.runtime.views import RunView
    from raftoral.runtime.visibility.lookup import Lookup


@dataclass(frozen=True, slots=True)
class ForkService:
    """Handles the retry and fork requests of one node."""

    lookup: Lookup
    histories: Histories
    starts: Starts

    async def retry(self, run_id: str, generation: int | None, new_keys: bool, by: str = "") -> int:
        """Retry a run that ended without completing, and return its new generation.

        ``generation`` is the generation that failed, or None for the current one. Retrying the same generation
        again has no effect. With ``new_keys``, no attempt reuses an earlier idempotency key. Raises `UsageError`
        if the retry would not attempt any step.
        """
        checked_id = runs.check_known_id(run_id)
        run = await self.lookup.show(checked_id)
        generation = run.generation if generation is None else generation
        if generation == run.generation and (reason := await self._futile_reason(run)):
            raise UsageError(f"a retry would end run {run.id} the same way: {reason}")
        routing = self.starts.routing
        routing.check_room(routing.group_of(checked_id))
        command = RetryRun(checked_id, generation, new_keys, self._is_thorough()).encode()
        result = await routing.propose_for_run(checked_id, command, by)
        return int(result[2])

    def _is_thorough(self) -> bool:
        return self.starts.routing.supports("retry.thorough")

    async def _futile_reason(self, run: RunView) -> str:
        """Explain why a retry cannot change the outcome, and what to do instead. Return "" if a retry may help."""
        if run.status != runs.FAILED:
            return ""
        view = await self.histories.stored(run.id, local=False, generation=run.generation)
        deployed = catalog.find(self.starts.routing.topology, view.name, view.version)
        if deployed is not None and deployed.meaning_hash != view.meaning_hash:
            return ""  # Its code was amended.
        events = [*map(decode, view.events)]
        cut = truncation.for_retry(events, thorough=self._is_thorough())
        if cut.retries_compensations or cut.undone:
            return ""
        if not cut.dropped:
            return _advice(run.id, events, is_upgraded=self._is_thorough())
        children = {each.path: each.id for each in events if isinstance(each, ChildRequested)}
        reason = ""
        for event in (events[at] for at in sorted(cut.causes)):
            if not isinstance(event, ChildEnded):
                return ""
            if not (reason := await self._child_futile_reason(children[event.path])):
                return ""
        return reason

    async def _child_futile_reason(self, child: str) -> str:
        try:
            reason = await self._futile_reason(await self.lookup.show(child))
        except (UnknownRun, ResultExpired):
            return ""
        except UsageError as refusal:
            reason = str(refusal)
        return reason and f"its child {child} would fail again: {reason}"

    async def fork(self, source_id: str, position: int, run_id: str, version: int | None) -> RunId:
        """Start a run from the first ``position`` events of another run, and return its id.

        The new run uses the same version, or another ``version`` that is compatible with those events.
        """
        source, events, times = await self.histories.prefix(source_id, position)
        definition = await self.starts.definitions.find(source.name, version or source.version)
        checked_id = runs.check_run_id(run_id)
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


def _advice(run_id: str, events: Sequence[Event], *, is_upgraded: bool) -> str:
    """Return advice for a run that was failed by its own code instead of by a step."""
    failures = [(at, each) for at, each in enumerate(events) if causes.is_failure(each)]
    restart_hint = "the policy `retry_failed` starts it from the beginning"
    if not failures:
        return (
            "the workflow itself failed it, not a step. `raftoral fork` continues from an earlier "
            f"event, optionally on another version; {restart_hint}"
        )
    path = failures[-1][1].path
    first = next(at for at, each in enumerate(events) if getattr(each, "path", None) == path)
    upgrade = (
        "" if is_upgraded else " After `raftoral upgrade --finish`, `retry` may attempt it too."
    )
    return (
        f"the workflow caught the failure of `{path}` and continued. `raftoral fork {quote(run_id)} --at "
        f"{first}` starts another run that attempts this step again; {restart_hint}.{upgrade}"
    )
