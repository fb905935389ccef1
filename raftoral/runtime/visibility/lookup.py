"""Shows runs, on any node: one as it stands, or once it has ended.

Owns the reading of one run. A group that this node is a member of is read here; otherwise a member
is asked. The rule it keeps: a caller that asks for one run gets nothing older than what any caller
got before. A run that has completed here has completed; any other is looked at again behind a read
barrier. What is asked for as ``local`` is what the answering member has applied.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final, cast

from raftoral.codec import unpack
from raftoral.errors import CodecFailed, NoMajority, ResultExpired, Unavailable, UnknownRun
from raftoral.ids import GroupId, Position
from raftoral.machines import (
    audit,
    counters,
    keyspace,
    mail,
    purged_runs,
    queued_runs,
    runs,
    search,
)
from raftoral.machines.children import parent_of
from raftoral.owner.core import WITHHELD
from raftoral.registry import catalog
from raftoral.registry.definition import declared_errors
from raftoral.replay.describe import error_line, step_name
from raftoral.replay.failures import as_error
from raftoral.replay.history import (
    ActivityEnded,
    CallbackEnded,
    ChildEnded,
    RunEnded,
    RunStarted,
    decode,
)
from raftoral.replay.rules import Rules, rules_of
from raftoral.runtime.base.routing import refusal_of
from raftoral.runtime.base.subscriptions import STANDING, STEPS, Topic
from raftoral.runtime.views import (
    ActionView,
    AttemptView,
    ErrorView,
    OwnerView,
    RunView,
    StandingView,
    is_unassigned,
    plain_run,
    run_of,
)

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Mapping

    from raftoral.ids import Millis, RunId
    from raftoral.replay.waits import ComputeWait
    from raftoral.runtime.base.routing import Routing
    from raftoral.runtime.base.subscriptions import Subscriptions
    from raftoral.runtime.execution.executor import Executor
    from raftoral.values import Value


FIRST_CELLS_S: Final = 2.0
"""How long a query waits for a run that has just begun again: its owner may be lost."""

ATTEMPTS_SHOWN: Final = 20
ERROR_SHOWN: Final = 500
"""How many steps that are being attempted a run is shown with, and how much of the failure of each."""

REPLAYED_FOR_LIST: Final = 200
"""The longest history that is replayed only to say in a list where its run stands."""

ENDLESS: Final = 100_000
"""So many attempts mean: until it succeeds."""

_KINDS: Final = {ActivityEnded: "compute", ChildEnded: "call", CallbackEnded: "callback"}


class Lookup:
    """The runs as one node can show them."""

    def __init__(
        self,
        routing: Routing,
        subscriptions: Subscriptions,
        executors: Mapping[GroupId, Executor],
    ) -> None:
        """``executors`` may be asked what a run here waits for."""
        self._routing = routing
        self._subscriptions = subscriptions
        self._executors = executors
        routing.serve("run.show", self._serve_show)
        routing.serve("run.rules", self._serve_rules)
        routing.serve("run.plain", self.plain_input)

    async def show(self, run_id: str, *, local: bool = False, or_copy: bool = False) -> RunView:
        """Return the run as it stands; ``local`` as this member has applied it, if it is one.

        With ``or_copy``, a group without a majority is no error: a member shows its copy, and marks it.
        """
        chosen = runs.check_known_id(run_id)
        group = self._routing.group_of(chosen)
        if self._routing.is_here(group):
            find = self.find if local else self.find_latest
            unconfirmed = False
            try:
                run = await find(group, chosen)
            except NoMajority:
                copy = runs.find(self._routing.state(group), chosen) if or_copy else None
                if copy is None:
                    raise
                run, unconfirmed = copy, True
            if run.encrypted and run.live and not local:
                await self._executors[group].decrypted(chosen)
                self._routing.check_here([group])
            # First, because it replays a run that this member does not follow yet.
            attempts = [] if local else self._attempts(group, run)
            view = self.view(group, run)
            if unconfirmed or attempts:
                view = replace(view, unconfirmed=unconfirmed, attempts=attempts)
            if run.live or not local:
                view = self.explained(view, run, whole=not local)
            return await self._routing.encryption.view(view) if run.encrypted else view
        # Nodes of older releases take one argument.
        asked: list[Value] = [run_id, True] if or_copy else [run_id]
        return run_of(await self._routing.ask(group, "run.show", asked))

    async def glance(self, run_id: RunId) -> RunView:
        """Return a run as a list shows it: with the steps that it stands at, and perhaps a little old."""
        group = self._routing.group_of(run_id)
        if not self._routing.is_here(group):
            return await self.show(run_id)
        run = await self.find(group, run_id)
        view = self.explained(self.view(group, run), run, wake=True)
        return await self._routing.encryption.view(view)

    async def _serve_show(self, run_id: str, or_copy: bool = False) -> Value:
        newest = self._routing.supports("attempt_details")
        return plain_run(await self.show(run_id, or_copy=or_copy), newest=newest)

    def rules_of(self, group: GroupId, run: runs.Run) -> Rules:
        """Return the rules of a run of a group that is here."""
        started = decode(runs.event(self._routing.state(group), run, Position(0)))
        return rules_of(cast("RunStarted", started).rules)

    async def _serve_rules(self, run_id: str) -> Value:
        chosen = runs.check_known_id(run_id)
        group = self._routing.group_of(chosen)
        if not self._routing.is_here(group):
            raise Unavailable(f"group {group} is not on this node")
        return self.rules_of(group, await self.find(group, chosen)).number

    async def plain_input(self, run_id: RunId) -> bytes:
        """Return the digest of the input of a run that is not encrypted; empty for one that is."""
        group = self._routing.group_of(run_id)
        if not self._routing.is_here(group):
            return cast("bytes", await self._routing.ask(group, "run.plain", [run_id]))
        run = await self.find(group, run_id)
        if not run.encrypted:
            run = await self.find_latest(group, run_id)  # An encrypted one may have replaced it.
        return b"" if run.encrypted else run.input_hash

    async def wait(self, run_id: str, timeout: float | None, *, or_parked: bool = False) -> RunView:
        """Return the run once it has ended, or as it stands after ``timeout`` seconds.

        With ``or_parked`` also once it cannot go on by itself. A run that only lacks a member that is
        up is still waited for.
        """
        chosen = runs.check_known_id(run_id)
        group = self._routing.group_of(chosen)

        async def ended() -> RunView | None:
            # Notices of a group that is here are those of this very copy of it.
            is_here = self._routing.is_here(group)
            if is_here and (await self.find(group, chosen)).status == runs.RUNNING:
                return None
            view = await self.show(run_id, local=True)
            parked = or_parked and view.blocked
            if parked or (view.ended and view.status != runs.COMPLETED):
                view = await self.show(run_id)  # It may have been retried meanwhile.
            return view if view.ended or (parked and view.status == runs.PARKED) else None

        found = await self._subscriptions.until(Topic(group, chosen, STANDING), ended, timeout)
        view = found if found is not None else await self.show(run_id, or_copy=True)
        if view.ended and view.reason:
            raise CodecFailed(view.reason)  # Nobody may take "encrypted" for its result.
        return view

    async def appeared(self, run_id: RunId, timeout: float) -> bool:
        """Return whether a requested run appears within so many seconds."""

        async def there() -> bool | None:
            try:
                await self.show(run_id, local=True)
            except UnknownRun:
                return None
            except ResultExpired:
                pass
            return True

        topic = Topic(self._routing.group_of(run_id), run_id, STANDING)
        return bool(await self._subscriptions.until(topic, there, timeout))

    async def first_cells(self, group: GroupId, run_id: RunId) -> None:
        """Wait a moment until a run that began again has set its first cells; of a group here."""

        async def there() -> bool | None:
            run = runs.find(self._routing.state(group), run_id)
            return run is None or run.behind != "" or None

        await self._subscriptions.until(Topic(group, run_id, STEPS), there, FIRST_CELLS_S)

    async def watch(self, run_id: str) -> AsyncGenerator[RunView]:
        """Yield the run now, and after each change of its status, owner or reason, until it has ended."""
        view: RunView | None = None
        while view is None or not view.ended:
            view = await self.next_standing(run_id, view)
            yield view

    async def next_standing(self, run_id: str, last: RunView | None) -> RunView:
        """Return the run once its status, owner or reason is another than in ``last``."""
        chosen = runs.check_known_id(run_id)
        group = self._routing.group_of(chosen)

        async def another() -> RunView | None:
            view = await self.show(run_id, local=True)
            return view if last is None or _standing(view) != _standing(last) else None

        found = await self._subscriptions.until(Topic(group, chosen, STANDING), another)
        assert found is not None, "there is no limit of time"
        return found

    # -------------------------------------------------------------- one run of a group that is here
    async def find(self, group: GroupId, run_id: RunId) -> runs.Run:
        """Return the run as it stands here; what is not here is looked for behind a barrier."""
        run = runs.find(self._routing.state(group), run_id)
        return run if run is not None else await self._find_behind_barrier(group, run_id)

    async def find_latest(self, group: GroupId, run_id: RunId) -> runs.Run:
        """Return the run, no older than any caller has seen it before."""
        run = runs.find(self._routing.state(group), run_id)
        if run is not None and run.status == runs.COMPLETED:
            return run  # the last that happens to it
        return await self._find_behind_barrier(group, run_id)

    async def _find_behind_barrier(self, group: GroupId, run_id: RunId) -> runs.Run:
        await self._routing.barrier(group)
        run = runs.find(self._routing.state(group), run_id)
        if run is None:
            absence = purged_runs.absence(self._routing.state(group), run_id)
            raise refusal_of(["refused", *absence])
        return run

    def view(self, group: GroupId, run: runs.Run) -> RunView:
        """Return a run of a group that is here as users see it, once `Encryption.view` has opened it."""
        result: Value = None
        error: ErrorView | None = None
        if not run.live:
            last = decode(runs.last_event(self._routing.state(group), run))
            assert isinstance(last, RunEnded), "a run that has ended has an end"
            if run.status == runs.COMPLETED:
                result = last.value
            else:
                error = ErrorView.of(as_error(last.value))
        executor = self._executors[group]
        parent = parent_of(run.parent)
        cells = search.cells(self._routing.state(group), run)
        return RunView(
            id=run.id,
            name=run.name,
            version=run.version,
            status=cast("Any", run.status),
            group=group,
            owner=run.owner,
            epoch=run.epoch,
            events=run.length,
            started_at=run.started_at,
            ended_at=run.ended_at or None,
            result=result,
            error=error,
            reason=executor.problem(run.id) or run.reason
            if run.live and run.reason in ("", WITHHELD)
            else run.reason,
            waiting_for=executor.waiting_for(run.id),
            generation=run.generation,
            parent="" if parent is None else parent.id,
            attributes={path: unpack(data) for path, data in cells.items()},
            set_aside=[
                f"signal {each.name} ({each.id}): {each.reason}"
                for each in mail.set_aside_of(self._routing.state(group), run.id)
            ],
            unassigned=is_unassigned(run.status, run.reason),
        )

    def explained(
        self, view: RunView, run: runs.Run, *, wake: bool = False, whole: bool = False
    ) -> RunView:
        """Return a view with why the run is where it is; if it is to be ``whole``, with owners and actions too."""
        if run.status == runs.COMPLETED and not whole:
            return view
        if not self._routing.supports("run_actors"):
            return view  # A node of release 0.2 could not read it.
        group = GroupId(view.group)
        state = self._routing.state(group)
        return replace(
            view,
            standing=self.standing(group, run, wake=wake and run.length <= REPLAYED_FOR_LIST),
            declared=view.error is not None
            and self.declares(run.name, run.version, view.error.name),
            queue=run.queue[1] if queued_runs.waits(run) else "",
            owners=[OwnerView(*each) for each in audit.owners(state, run)] if whole else [],
            actions=[ActionView(*each) for each in audit.actions(state, run.id)] if whole else [],
        )

    async def replayed(self, group: GroupId, run_id: RunId) -> None:
        """Return once this node knows the steps of a live run, however long its history is."""
        await self._executors[group].decrypted(run_id)

    def declares(self, name: str, version: int, error: str) -> bool:
        """Return whether a workflow lists an error under ``raises``."""
        definition = catalog.find(self._routing.topology, name, version)
        return definition is not None and error in declared_errors(definition)

    def standing(self, group: GroupId, run: runs.Run, *, wake: bool = False) -> list[StandingView]:
        """Return the steps that a run waits for, as far as that is known here; or the one that it failed by."""
        state, executor = self._routing.state(group), self._executors[group]
        if not run.live:
            error, event = counters.failure(state, run) if run.status == runs.FAILED else ("", None)
            if event is None:
                return []
            failed = StandingView(
                event.path, _KINDS[type(event)], step_name(event), 0, run.ended_at
            )
            return [replace(failed, attempt=getattr(event, "attempts", 0), error=error)]
        spots, found = executor.spots(run.id, wake=wake), []
        is_busy = any(each.kind == "compute" for each in spots)
        attempted = {wait.path: wait for wait, _ in executor.attempted(run.id)} if is_busy else {}
        for path, kind, name, line, position in spots:
            due = keyspace.number_of(state.get(keyspace.timer_key(run.id, path)))
            step = StandingView(path, kind, name, line, runs.settled_at(state, run, position), due)
            if (wait := attempted.get(path)) is not None:
                most = wait.effect.options.policy.attempts + wait.lost + wait.forgiven
                last = wait.failure or ["", ""]
                step = replace(
                    step,
                    due=wait.not_before or 0,
                    attempt=wait.attempt,
                    of=most * (most < ENDLESS),
                    error=str(last[0]),
                    message=str(last[1])[:ERROR_SHOWN],
                    queue=executor.queue_of(wait),
                )
            found.append(step)
        return found

    def _attempts(self, group: GroupId, run: runs.Run) -> list[AttemptView]:
        """Return the steps of a run that are being attempted, on any node."""
        executor = self._executors[group]
        attempted = executor.attempted(run.id) if run.live else []
        now = executor.now()
        goes_on = run.status == runs.RUNNING
        return [
            _attempt(wait, since if goes_on else now, now, executor.queue_of(wait))
            for wait, since in attempted[:ATTEMPTS_SHOWN]
        ]


def _attempt(wait: ComputeWait, since: Millis, now: Millis, queue: str) -> AttemptView:
    failure = None if wait.failure is None else as_error(wait.failure)
    error, name = ("", "") if failure is None else (error_line(failure), failure.name)
    _, before = wait.effect.options.outcome_of or ("", 0)
    return AttemptView(
        wait.path,
        wait.effect.call.activity,
        before + wait.attempt,
        max(0, now - since),
        max(0, since - now),
        error[:ERROR_SHOWN],
        wait.last_heartbeat,
        queue,
        name[:ERROR_SHOWN],
        traceback="" if failure is None else failure.traceback,
    )


def _standing(view: RunView) -> tuple[object, ...]:
    return view.status, view.owner, view.epoch, view.generation, view.reason
