"""What an application asks of a node about runs and schedules: the methods that `Node` has.

Owns their signatures and the conversions at the edge: times, durations, workflows. Each is asked in
the node's own loop and awaited in the application's.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypeVar, overload
from uuid import uuid4

from raftoral.codec import pack
from raftoral.convert import result_type, to_plain
from raftoral.errors import UsageError
from raftoral.registry.interceptors import Interceptor, Sending, incoming, nested
from raftoral.registry.python import as_input
from raftoral.replay.effects import Workflow, as_span
from raftoral.replay.effects.queues import PRIORITY, place_in
from raftoral.runtime.runs import Run
from raftoral.runtime.views import CountView, SpecView, TokenView
from raftoral.security.tokens import checked_scopes, digest_of, new_token
from raftoral.values import millis_of, millis_since_epoch

if TYPE_CHECKING:
    from collections.abc import (
        AsyncGenerator,
        AsyncIterator,
        Callable,
        Coroutine,
        Mapping,
        Sequence,
    )
    from datetime import datetime

    from raftoral.registry.definition import Definition
    from raftoral.replay.effects import Queue, Span
    from raftoral.runtime.engine import Engine
    from raftoral.runtime.history.histories import Steps
    from raftoral.runtime.views import (
        AttentionView,
        ClusterView,
        DefinitionView,
        HistoryView,
        NodeView,
        Overlap,
        Policy,
        QueueView,
        ReplayView,
        RunView,
        ScheduleView,
        Status,
        WorkflowView,
    )

T = TypeVar("T")
R = TypeVar("R")

CATCH_UP: Final = "7d"
"""How late the run of a schedule may begin, if its user says nothing."""


class Asking(ABC):
    """An object that can call the engine of a node: a `Node`, or a client with one that asks by HTTP."""

    @abstractmethod
    async def _ask(self, work: Callable[[Engine], Coroutine[Any, Any, T]]) -> T:
        """Do a piece of work where the engine is."""

    @abstractmethod
    def _each(self, work: Callable[[Engine], AsyncGenerator[T]]) -> AsyncIterator[T]:
        """Yield what a generator yields that runs where the engine is."""


class RunCalls(Asking):
    """The methods of `Node` for runs."""

    async def _bring(self, workflow: Workflow[Any, Any]) -> None:
        """Deploy a workflow that is to be started, where that is done without being asked for."""

    def _interceptors(self) -> Sequence[Interceptor]:
        return ()

    async def _send(
        self, kind: str, run: str, name: str, work: Callable[[Engine], Coroutine[Any, Any, T]]
    ) -> T:
        if not (plugins := self._interceptors()):
            return await self._ask(work)
        with nested(each.send(Sending(kind, run, name, incoming.get({}))) for each in plugins):
            return await self._ask(work)

    # -------------------------------------------------------------- starting and ending
    @overload
    async def start(
        self,
        workflow: Workflow[Any, R],
        /,
        *args: Any,
        id: str | None = None,
        policy: Policy = "join",
        request: str | None = None,
        **kwargs: Any,
    ) -> Run[R]: ...
    @overload
    async def start(
        self,
        workflow: str,
        /,
        *args: Any,
        id: str | None = None,
        version: int | None = None,
        policy: Policy = "join",
        request: str | None = None,
        **kwargs: Any,
    ) -> Run[Any]: ...
    async def start(
        self,
        workflow: str | Workflow[Any, Any],
        /,
        *args: Any,
        id: str | None = None,
        version: int | None = None,
        policy: Policy = "join",
        request: str | None = None,
        **kwargs: Any,
    ) -> Run[Any]:
        """Start a run, as `run` does, and return its handle without waiting for the result.

        The arguments are those of the workflow, all by position or all by name. `start_run` says what
        the options mean, and takes the input as one value.
        """
        given = as_input(args, kwargs)
        return await self.start_run(
            workflow, given, id=id, version=version, policy=policy, request=request
        )

    async def start_run(
        self,
        workflow: str | Workflow[Any, Any],
        input: Any = None,
        *,
        id: str | None = None,
        version: int | None = None,
        policy: Policy = "join",
        request: str | None = None,
        queue: Queue | str | None = None,
        key: str | int = "",
        priority: int = PRIORITY,
    ) -> Run[Any]:
        """Start a run and return its handle. ``input`` maps parameters to values, or lists them.

        For callers that have the input as one value; the others use `start`.

        Without an ``id`` the run gets a new one. If a run with this id exists, ``policy`` decides:
        ``join`` returns it if workflow and input are the same, ``reject`` never does, and
        ``retry_failed`` starts it again if it ended without completing, and else joins it. Raises
        `RunConflict` if it returns no run, and `ResultExpired` if the run that it would join was
        removed after its retention time. You can repeat the call with the same ``request``: it starts
        one run under every policy.

        With a ``queue`` the run waits there until the limits let it begin, and counts until it has ended;
        `resume` lets it begin at once. ``key`` and ``priority`` are those of `Compute.queue`.

        Raises `DefinitionRefused` for a new run if the version is deployed with other code than
        ``workflow`` has. A run that exists is joined anyway.
        """
        name, version, kind = target(workflow, version)
        code = workflow if isinstance(workflow, Workflow) else None
        if code is not None:
            await self._bring(code)
        given = {} if input is None else input
        place = None if queue is None else place_in(queue, key, priority)
        if id is None and self._interceptors():
            id = f"{name}-{uuid4().hex[:12]}"  # They are to know it.
        run_id = await self._send(
            "start",
            id or "",
            name,
            lambda engine: engine.services.requests.start(
                name,
                given,
                run_id=id,
                version=version,
                policy=policy,
                request=request,
                code=code,
                place=place,
            ),
        )
        return Run(self, run_id, kind)

    @overload
    async def run(
        self,
        workflow: Workflow[Any, R],
        *args: Any,
        id: str | None = None,
        timeout: float | None = None,
        **kwargs: Any,
    ) -> R: ...
    @overload
    async def run(
        self,
        workflow: str,
        *args: Any,
        id: str | None = None,
        version: int | None = None,
        timeout: float | None = None,
        **kwargs: Any,
    ) -> Any: ...
    async def run(
        self,
        workflow: str | Workflow[Any, Any],
        *args: Any,
        id: str | None = None,
        version: int | None = None,
        timeout: float | None = None,
        **kwargs: Any,
    ) -> Any:
        """Start a run (or join it, see `start_run`) and return its result: ``run(order, a, b, id="o-1")``.

        Raises the errors of `Run.result`, and `InvalidInput` for arguments that do not fit.
        """
        run = await self.start_run(workflow, as_input(args, kwargs), id=id, version=version)
        return await run.result(timeout)

    # -------------------------------------------------------------- looking
    async def show(self, id: str, *, local: bool = False) -> RunView:
        """Return the state of a run; ``local`` reads this node's own copy, which may be old.

        If most nodes of the run's group do not answer, a node shows its copy: ``unconfirmed`` is True then.
        Raises `UnknownRun`, or `ResultExpired` if the run was removed after its retention time.
        """
        return await self._ask(
            lambda engine: engine.services.lookup.show(id, local=local, or_copy=True)
        )

    async def wait(
        self, id: str, timeout: float | None = None, *, or_parked: bool = False
    ) -> RunView:
        """Wait until a run has ended, for at most ``timeout`` seconds; return its state.

        With ``or_parked`` also return when the run is parked: its `reason` says why.
        """
        return await self._ask(
            lambda engine: engine.services.lookup.wait(id, timeout, or_parked=or_parked)
        )

    async def signal(
        self, run_id: str, signal: str, payload: Any = None, *, id: str | None = None, by: str = ""
    ) -> None:
        """Send a signal to a run. You can send it again with the same ``id``: it arrives once.

        Raises `InvalidInput` if the workflow has no signal with this name, or if ``payload`` does not
        fit the declared type, and `UnknownRun` if the run does not exist (yet).
        """
        await self._send(
            "signal",
            run_id,
            signal,
            lambda engine: engine.services.requests.signal(run_id, signal, payload, id, by),
        )

    async def update(
        self,
        run_id: str,
        update: str,
        payload: Any = None,
        *,
        id: str | None = None,
        timeout: float | None = None,
        by: str = "",
    ) -> Any:
        """Send an update to a run and return its answer. The run handles the same ``id`` once.

        Raises `InvalidInput` like `signal`, `UpdateRefused` if the workflow's handler rejects it,
        `RunEnded` if the run ends before it answers, and `TimeoutError` after ``timeout`` seconds.
        """
        return await self._send(
            "update",
            run_id,
            update,
            lambda engine: engine.services.requests.update(
                run_id, update, payload, id, timeout, by
            ),
        )

    async def cancel(
        self, id: str, *, reason: str = "", request: str | None = None, by: str = ""
    ) -> None:
        """Cancel a run: `Cancelled` is raised at the step where it waits; it cleans up and ends.

        You can repeat `cancel`, `terminate`, `pause` and `resume` with the same ``request``: each
        takes effect once. A run remembers the last 64 of these ids. ``by`` is who asks: `show` lists it
        under ``actions``, for these calls and for `signal`, `update`, `skip` and `retry`.
        """
        await self._ask(lambda engine: engine.services.requests.cancel(id, reason, request, by))

    async def terminate(
        self, id: str, *, reason: str = "", request: str | None = None, by: str = ""
    ) -> None:
        """End a run at once: its code does not clean up, and no compensations run."""
        await self._ask(lambda engine: engine.services.requests.terminate(id, reason, request, by))

    async def skip(
        self, id: str, step: str, *, reason: str = "", request: str | None = None, by: str = ""
    ) -> None:
        """Let a compensation be that will never succeed; the run goes on as if it were done.

        ``step`` is its path, for example ``undo/payment``; `UsageError` for any other step, and for one
        that the run does not try any more.
        """
        await self._ask(lambda engine: engine.services.requests.skip(id, step, reason, request, by))

    async def pause(
        self, id: str, *, reason: str = "", request: str | None = None, by: str = ""
    ) -> None:
        """Pause a run: it starts no new steps. Running steps finish, and timers continue."""
        await self._ask(lambda engine: engine.services.requests.pause(id, reason, request, by))

    async def resume(self, id: str, *, request: str | None = None, by: str = "") -> None:
        """Resume a paused run."""
        await self._ask(lambda engine: engine.services.requests.resume(id, request, by))

    async def retry(
        self, id: str, *, generation: int | None = None, new_keys: bool = False, by: str = ""
    ) -> int:
        """Retry a run that failed, was cancelled or was terminated, from the step that failed.

        Steps that were compensated are done again; the results of other completed steps stay. If a
        compensation failed, the run continues with that, and then ends with its first error. Failed child
        runs are retried too. A step that is attempted again keeps its idempotency key, unless you ask for
        ``new_keys``. `UsageError` if the run would end the same way again; the message says what to do.

        Returns the new generation of the run. ``generation`` is the one that ended: with it you can
        repeat the call, and the run is retried once.
        """
        return await self._ask(
            lambda engine: engine.services.forking.retry(id, generation, new_keys, by)
        )

    async def fork(
        self, id: str, position: int, *, new_id: str | None = None, version: int | None = None
    ) -> Run[Any]:
        """Start a new run with the first ``position`` events of another one; return its handle.

        It continues from there, with the same version or with another one that fits these events.
        """
        made = await self._ask(
            lambda engine: engine.services.forking.fork(id, position, new_id, version)
        )
        return Run(self, made)

    async def complete_callback(self, token: str, value: Any = None) -> None:
        """Complete the callback with this ``token``; ``value`` is its result.

        You can repeat the call; a second, different result raises `CallbackOver`.
        """
        await self._ask(lambda engine: engine.services.requests.complete_callback(token, value))

    async def fail_callback(self, token: str, error: BaseException) -> None:
        """Let the callback with this ``token`` fail with ``error``."""
        await self._ask(lambda engine: engine.services.requests.fail_callback(token, error))

    async def beat_callback(self, token: str) -> None:
        """Send a heartbeat for the callback with this ``token``: the work on it goes on."""
        await self._ask(lambda engine: engine.services.requests.beat_callback(token))

    async def query(self, run_id: str, query: str, *, consistent: bool = False) -> Any:
        """Run a query of the workflow on the committed cells of a run, and return its result.

        The answer may be slightly old; with ``consistent`` it includes every change made before
        this call. Raises `UnknownQuery`, which lists the queries, or `QueryFailed` if the query
        itself raises.
        """
        return await self._ask(
            lambda engine: engine.services.queries.query(run_id, query, consistent=consistent)
        )

    async def history(
        self, id: str, *, local: bool = False, generation: int | None = None
    ) -> HistoryView:
        """Return the history of a run; ``local`` reads this node's own copy, which may be old.

        A run begins a new ``generation`` (counted from 0) when it continues as new, is retried or is
        replaced; None is the newest. Earlier ones are kept for the retention time of the run; after it
        this raises `ResultExpired`, which says which generation is the oldest.

        Tokens of callbacks stand in it without their secrets.
        """
        return await self._ask(
            lambda engine: engine.services.histories.history(id, local=local, generation=generation)
        )

    def watch(self, id: str) -> AsyncIterator[RunView]:
        """Yield the state of a run now, and after each change of its status, owner or reason.

        Stops when the run has ended.
        """
        return self._each(lambda engine: engine.services.lookup.watch(id))

    def follow(self, id: str, *, generation: int = 0, position: int = 0) -> AsyncIterator[Steps]:
        """Yield the events of a run as they are recorded, in batches, until the run has ended.

        Begins at ``position`` of ``generation``, or at the start of the next one that exists.
        """
        return self._each(lambda engine: engine.services.histories.follow(id, generation, position))

    async def count(self, *by: str, where: str = "") -> list[CountView]:
        """Return numbers of runs, the largest first: by any of ``workflow``, ``version``, and ``status`` or ``step``.

        By step it counts live runs, each at one step that it waits for. Counts are kept up to date, so this reads
        no run, unless you give a filter as for `list`. They may be slightly old.
        """
        return await self._ask(lambda engine: engine.services.counts.count([*by], where))

    async def attention(self) -> AttentionView:
        """Return what needs a person, one row for each cause: runs that failed, are parked or paused, or wait for a signal.

        An error that a workflow declares under ``raises`` is an outcome, and is not listed. It may be slightly old.
        """
        return await self._ask(lambda engine: engine.services.counts.attention())

    def changes(self, *, where: str = "", limit: int = 50) -> AsyncIterator[list[RunView]]:
        """Yield the newest runs that fit a filter of `list`: now, and at most once a second if they have changed."""
        return self._each(lambda engine: engine.services.listing.changes(where, limit))

    async def stops(
        self, id: str, first: int | None = None, last: int | None = None, *, whole: bool = False
    ) -> ReplayView:
        """Replay a run, and return where it stood and with which values after the events ``first`` to ``last``.

        They are counted from 1; the default is the newest alone, and `InvalidInput` is raised for more than 200. Values
        have 200 characters; with ``whole`` those of the first stop have 20,000. Another process does the replay, and
        imports the module of a Python workflow for it. No activity is called.
        """
        return await self._ask(lambda engine: engine.services.replays.stops(id, first, last, whole))

    # Last, because its name hides the type `list` from annotations behind it.
    async def list(
        self,
        status: Status | None = None,
        name: str | None = None,
        limit: int = 100,
        after: str | None = None,
        *,
        version: int | None = None,
        started_after: datetime | None = None,
        started_before: datetime | None = None,
        attributes: Mapping[str, Any] | None = None,
        where: str = "",
    ) -> list[RunView]:
        """Return runs, newest first. For the next page, give the last id as ``after``.

        Arguments that are None do not filter. ``started_after`` is inclusive. ``attributes`` maps
        cells to their required values; the workflow must name these cells in ``search``. ``where`` is a
        filter such as ``error == "Timeout" or (age > 2h and cells.total >= 100EUR)``; `InvalidInput` for a bad one.
        """
        from raftoral.machines.listing import Filter  # Late, because most commands do without it.

        cells = {
            path: pack(to_plain(value), floats=True) for path, value in (attributes or {}).items()
        }
        wanted = Filter(
            status, name, version, _moment(started_after), _moment(started_before), cells, where
        )
        return await self._ask(lambda engine: engine.services.listing.page(wanted, limit, after))


class ScheduleCalls(Asking):
    """The methods of `Node` for schedules."""

    async def put_schedule(
        self,
        id: str,
        workflow: str | Workflow[Any, Any],
        input: Any = None,
        *,
        when: str,
        zone: str = "UTC",
        version: int | None = None,
        overlap: Overlap = "skip",
        start: datetime | None = None,
        end: datetime | None = None,
        catch_up: Span | None = None,
    ) -> ScheduleView:
        """Create or replace the schedule ``id``, which starts runs of a workflow.

        ``when`` is a cron expression such as ``"0 9 * * MON-FRI"`` in the time zone ``zone``, or an
        interval such as ``"every 15m"``. Each run has an id such as ``id@2026-11-25T09:00:00Z``.
        ``overlap`` says what to do at a time when the last run has not ended: leave the new one out
        (``skip``), start it after the last one (``buffer_one``; one can wait), beside it (``allow``), or
        once the last one was stopped (``cancel_other``, ``terminate_other``).
        Runs that were missed while the cluster was down start later: one after the other with ``skip``
        and ``buffer_one``, at once with ``allow``, and only the newest with the other two. None starts
        that is more than ``catch_up`` late (default: seven days), and only the newest 1,000 do. Without
        a version each run uses the newest one.
        """
        name, pinned, _ = target(workflow, version)
        spec = SpecView(
            name=name,
            when=when,
            input={} if input is None else input,
            version=pinned or 0,
            zone=zone,
            overlap=overlap,
            start_at=_moment(start) or 0,
            end_at=_moment(end) or 0,
            catch_up_ms=max(1, millis_of(as_span(CATCH_UP if catch_up is None else catch_up))),
        )
        return await self._ask(lambda engine: engine.services.schedules.put(id, spec))

    async def schedule(self, id: str) -> ScheduleView:
        """Return the state of a schedule; `UnknownSchedule` if there is none."""
        return await self._ask(lambda engine: engine.services.schedules.show(id))

    async def schedules(self) -> list[ScheduleView]:
        """Return all schedules, by id."""
        return await self._ask(lambda engine: engine.services.schedules.all())

    async def pause_schedule(
        self, id: str, *, reason: str = "", request: str | None = None
    ) -> None:
        """Pause a schedule: it starts no runs, and those that it misses do not start later."""
        await self._ask(lambda engine: engine.services.schedules.pause(id, reason, request))

    async def resume_schedule(self, id: str, *, request: str | None = None) -> None:
        """Resume a paused schedule, from now on."""
        await self._ask(lambda engine: engine.services.schedules.resume(id, request))

    async def drop_schedule(self, id: str, *, revision: int | None = None) -> None:
        """Delete a schedule, if it exists. Its runs continue.

        Raises `ScheduleConflict` if its revision is no longer ``revision``.
        """
        await self._ask(lambda engine: engine.services.schedules.drop(id, revision))

    async def trigger_schedule(self, id: str, *, at: datetime | None = None) -> str:
        """Start a run of a schedule now, even if another one is running; return its id.

        You can repeat the call with the same ``at``: it starts one run.
        """
        moment = _moment(at)
        return await self._ask(lambda engine: engine.services.schedules.trigger(id, moment))

    async def backfill_schedule(self, id: str, start: datetime, end: datetime) -> list[str]:
        """Start the runs that a schedule has from ``start`` to ``end``, both included.

        At most 1,000, even if others are running. Returns all ids; existing runs do not start again.
        """
        first, last = moment_of(start), moment_of(end)
        return [
            *await self._ask(lambda engine: engine.services.schedules.backfill(id, first, last))
        ]


class ClusterCalls(Asking):
    """The methods of `Node` for definitions and for the cluster."""

    @abstractmethod
    async def _deploy_python(self, workflow: Workflow[Any, Any]) -> DefinitionView:
        """Deploy a workflow of the application's registry."""

    # -------------------------------------------------------------- definitions
    async def amend(
        self, definition: Definition, instead_of: str, *, signature: bytes = b""
    ) -> DefinitionView:
        """Replace the code of a deployed version; its live runs continue with the new code.

        `raftoral amend` first checks that it fits their histories. ``instead_of`` is the meaning hash
        of the code that it replaces; raises `DefinitionRefused` if the version has another one now.
        """
        return await self._ask(
            lambda engine: engine.services.definitions.amend(definition, instead_of, signature)
        )

    async def deploy(
        self, what: str | Path | Workflow[Any, Any], *, path: str = "<text>"
    ) -> list[DefinitionView]:
        """Deploy a `.rwf` file (a `Path`), a `.rwf` text, or a Python workflow of the registry.

        Error messages show ``path`` as the file name of a text. Returns one view for each workflow.
        Raises `DefinitionRefused` with all mistakes, or if the version exists with other code.
        """
        if isinstance(what, Workflow):
            return [await self._deploy_python(what)]
        path, text = (str(what), _read(what)) if isinstance(what, Path) else (path, what)
        return await self._ask(lambda engine: engine.services.definitions.deploy_text(path, text))

    async def deploy_all(
        self,
        definitions: Sequence[Definition],
        *,
        checked_against: Sequence[str] = (),
        by: str = "",
        note: str = "",
        signature: bytes = b"",
        checks: Sequence[str] = (),
    ) -> list[DefinitionView]:
        """Deploy several workflows, all or none; `raftoral deploy` first checks them and their live runs.

        ``checked_against`` has for each the meaning hash of the version that new runs took then, empty if
        there was none; raises `DefinitionRefused` if another one was deployed since, or if the nodes have a
        ``deploy_key`` and the ``signature`` is not for it. ``checks`` has for each what the replay of runs has
        found; `definitions` shows it. You can safely repeat the call.
        """
        new, seen = list(definitions), list(checked_against)
        return await self._ask(
            lambda engine: engine.services.definitions.deploy_all(
                new, seen, by, note, signature, [*checks]
            )
        )

    async def definitions(self) -> list[DefinitionView]:
        """Return every deployed version."""
        return await self._ask(lambda engine: engine.definitions())

    async def definition(self, name: str, version: int | None = None) -> Definition:
        """Return a deployed version with its source; without a number the one that new runs take."""
        return await self._ask(lambda engine: engine.services.definitions.find(name, version))

    async def describe(self, name: str, version: int | None = None) -> WorkflowView:
        """Return a deployed version with its errors, JSON schemas and picture; `UnknownDefinition` if there is none."""
        return await self._ask(lambda engine: engine.services.replays.describe(name, version))

    async def migrate(self, run_id: str, version: int, *, other_undo: bool = False) -> None:
        """Let a live run go on with another version of its workflow.

        The run keeps its id, cells, timers and mail. Raises `RunConflict` if the code of that version does not
        repeat the run's history, or would undo a completed step in another way, unless ``other_undo`` accepts
        that; and `Unavailable` if a step was attempted all the time.
        """
        await self._ask(
            lambda engine: engine.services.versions.migrate(run_id, version, other_undo)
        )

    async def missing(self, definitions: Sequence[Definition]) -> list[dict[int, str]]:
        """Return for each definition why nodes could not run it, by node; an empty text if one could.

        Nodes that do not answer are left out.
        """
        asked = list(definitions)
        return await self._ask(lambda engine: engine.services.versions.missing(asked))

    async def set_version(
        self,
        name: str,
        version: int,
        state: str,
        *,
        percent: int = 100,
        by: str = "",
        note: str = "",
    ) -> None:
        """Make a version ``active``, ``retiring`` or ``removed``.

        New runs take the newest active version, or ``percent`` of them do and the others take the one
        before. To go back, activate the older version: the newer ones retire. Runs go on with the version
        that they have. Raises `DefinitionRefused`, for example if a run needs a version that you remove.
        """
        await self._ask(
            lambda engine: engine.services.versions.stand(name, version, state, percent, by, note)
        )

    # -------------------------------------------------------------- the cluster
    async def nodes(self) -> list[NodeView]:
        """Return the nodes of the cluster, as this one knows them."""
        return await self._ask(lambda engine: engine.nodes())

    async def remove_node(self, node: int | str) -> None:
        """Remove a node, by number or name, from the cluster for ever; `nodes` shows the progress.

        Other nodes continue its runs, and a spare node replaces it, even if it does not answer. You
        can repeat the call. Raises `UnknownNode`, or `UsageError` if it is the last node, or if the
        other nodes would have no majority (the message says what to do).
        """
        await self._ask(lambda engine: engine.services.removal.ask(node))

    async def queues(self) -> list[QueueView]:
        """Return the queues of the cluster, by name, with how many calls run and wait in each."""
        return await self._ask(lambda engine: engine.services.queues.all())

    async def set_queue(self, queue: Queue, *, request: str | None = None) -> None:
        """Give a queue other limits, at once and on all nodes: ``set_queue(Queue("emails", concurrency=5))``.

        They hold until an application starts whose code declares other limits than before. Calls that run go
        on, also if there are too many now. The same ``request`` sets them once.
        """
        await self._ask(lambda engine: engine.services.queues.set(queue, request))

    async def finish_upgrade(self) -> None:
        """Enable what the newest release brought, once all nodes run it; `status` shows what is missing.

        After that no node can go back to an older release. Raises `UsageError` with what to do first. You
        can repeat the call.
        """
        await self._ask(lambda engine: engine.services.releases.finish())

    async def status(self) -> ClusterView:
        """Return the cluster as this node sees it."""
        return await self._ask(lambda engine: engine.view())

    async def metrics(self) -> str:
        """Return the metrics of this node in the text format of Prometheus, as ``/metrics`` does."""
        return await self._ask(lambda engine: engine.metrics())

    def backup(self) -> AsyncIterator[bytes]:
        """Yield the bytes of a backup of the whole cluster as it is now; `raftoral restore` reads them.

        The backup is complete only if the iteration ends without an error. It contains all inputs and
        results, and the tokens of callbacks. Raises `Unavailable` if a group has no leader.
        """
        return self._each(lambda engine: engine.services.backups.stream())


class AccessCalls(Asking):
    """The methods of `Node` for tokens and certificates."""

    async def create_token(
        self, scopes: str | Sequence[str], *, name: str = "", expires: Span = "90d"
    ) -> str:
        """Make a token for the API and return it. The cluster keeps only its digest.

        ``scopes`` are some of read, values, act, operate and admin, or ``all``. ``name`` is for the audit log.
        """
        token = new_token()
        await self.add_token(digest_of(token), scopes, name=name, expires=expires)
        return token

    async def add_token(
        self, digest: str, scopes: str | Sequence[str], *, name: str = "", expires: Span = "90d"
    ) -> TokenView:
        """Accept a long random text of your own as a token, by its SHA-256. You can repeat the call."""
        checked, lifetime = checked_scopes(scopes), millis_of(as_span(expires))
        return await self._ask(
            lambda engine: engine.services.access.add(digest, name, checked, lifetime)
        )

    async def tokens(self) -> list[TokenView]:
        """Return all tokens without their secrets, the oldest first."""
        return await self._ask(lambda engine: engine.services.access.all())

    async def check_token(self, digest: str) -> TokenView:
        """Return the token with this SHA-256; `Unauthenticated` unless it is valid."""
        return await self._ask(lambda engine: engine.services.access.check(digest))

    async def revoke_token(self, id: str) -> list[int]:
        """Revoke a token, by its id or by itself. Return the nodes that have not confirmed it yet.

        Those may accept it for up to five minutes. You can repeat the call.
        """
        which = digest_of(id)[:12] if id.startswith("rft_") else id
        return await self._ask(lambda engine: engine.services.access.revoke(which, False))

    async def revoke_certificate(self, serial: str) -> list[int]:
        """Revoke the certificate of a node or a client, by its serial number in hexadecimal; see `revoke_token`."""
        return await self._ask(lambda engine: engine.services.access.revoke(serial, True))


class Calls(RunCalls, ScheduleCalls, ClusterCalls, AccessCalls):
    """All that a node can be asked, by its own application or by a client."""


def moment_of(at: datetime) -> int:
    """Return a datetime as milliseconds since 1970; `UsageError` for one without a zone."""
    if at.tzinfo is None:
        raise UsageError(f"{at} has no time zone; use a datetime such as datetime.now(UTC)")
    return millis_since_epoch(at)


def _moment(at: datetime | None) -> int | None:
    return None if at is None else moment_of(at)


def target(workflow: str | Workflow[Any, Any], version: int | None) -> tuple[str, int | None, Any]:
    """Return name, version and result type of what is to be started."""
    if isinstance(workflow, str):
        return workflow, version, Any
    flow = result_type(workflow.function)
    arguments = getattr(flow, "__args__", ())
    return workflow.name, workflow.version, arguments[-1] if arguments else Any


def _read(path: Path) -> str:
    try:
        return path.read_text(encoding="utf-8")
    except OSError as error:
        raise UsageError(f"cannot read {path}: {error.strerror}") from None
    except UnicodeDecodeError:
        raise UsageError(f"{path} is not a UTF-8 text") from None
