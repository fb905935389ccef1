"""The public methods that nodes and clients share: their signatures and docstrings.

Each builds an operation (`raftoral.runtime.operations`), which checks the arguments, and gives it to the
transport. Nodes, worker processes and clients differ only in that transport.
"""

from __future__ import annotations

import time
import warnings
from abc import ABC, abstractmethod
from collections.abc import Mapping
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypeVar, overload
from uuid import uuid4

from raftoral.convert import result_as
from raftoral.errors import Forbidden, InvalidInput, UnknownDefinition, UnknownRun
from raftoral.registry.interceptors import Interceptor, Sending, incoming, nested
from raftoral.registry.python import as_input
from raftoral.replay.effects import Queue, Workflow
from raftoral.replay.effects.queues import PRIORITY
from raftoral.runtime import operations as ops
from raftoral.runtime.operations.arguments import arguments_of, checked, instance_of, seconds
from raftoral.runtime.pagination import Cursors, Page, place_of
from raftoral.runtime.runs import Run, result_kind
from raftoral.security.tokens import digest_of, new_token
from raftoral.textfiles import NotText, read_text

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Sequence
    from datetime import datetime

    from raftoral.registry.definition import Definition
    from raftoral.replay.effects import Span
    from raftoral.runtime.canary_views import ComparisonView
    from raftoral.runtime.operations.base import Operation, Stream, Transport
    from raftoral.runtime.views import (
        AttentionView,
        ClusterView,
        CountView,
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
        Steps,
        TokenView,
        WorkflowView,
    )

R = TypeVar("R")

PARAMETERS_KEPT_S: Final = 60.0
"""How long the parameter names of a deployed workflow are cached."""


class OperationCaller(ABC):
    """An object that executes operations: a `Node` or a client."""

    @property
    @abstractmethod
    def _transport(self) -> Transport:
        """Where operations go now."""

    def _interceptors(self) -> Sequence[Interceptor]:
        return ()

    def _unique(self) -> str:
        """Return a new id; a simulator has its own."""
        return uuid4().hex

    async def _perform(self, op: Operation[R], *, intercept: bool = True) -> R:
        op = op.with_ids(self._unique)
        if not (intercept and (plugins := self._interceptors()) and (seen := op.intercepted())):
            return await self._transport.call(op)
        with nested(each.send(Sending(*seen, incoming.get({}))) for each in plugins):
            return await self._transport.call(op)

    def _stream(self, op: Stream[R]) -> AsyncIterator[R]:
        return self._transport.stream(op)


class RunCalls(OperationCaller):
    """The methods of `Node` for runs."""

    async def _bring(self, workflow: Workflow[Any, Any]) -> None:
        """Deploy a workflow that is to be started, where that is done without being asked for."""

    async def _started(self, op: ops.runs.Start) -> Run[Any]:
        if op.code is not None:
            await self._bring(op.code)
        kind = result_kind(op.code)
        return Run(self, await self._perform(op), kind)

    async def _result(self, op: ops.runs.Start, timeout: float | None) -> Any:
        return await (await self._started(op)).result(timeout)

    async def _warn_of_options(
        self, op: ops.runs.Start, args: Sequence[object], **options: object
    ) -> None:
        """Warn if an option has the name of a workflow parameter, which then does not get the value."""
        if not (given := [name for name, value in options.items() if value is not None]):
            return
        for name in (await self._parameters(op))[len(args) :]:
            if name in given:
                warnings.warn(
                    f"`{name}` is an option of this call, so the parameter `{name}` of workflow "
                    f"{op.workflow} does not get its value. Pass the parameter by position, or use "
                    f'start_run(workflow, {{"{name}": ...}})',
                    stacklevel=3,
                )

    @cached_property
    def _cursors(self) -> Cursors:
        return Cursors()

    @cached_property
    def _known_parameters(self) -> dict[tuple[str, int | None], tuple[float, Sequence[str]]]:
        return {}

    async def _parameters(self, op: ops.runs.Start) -> Sequence[str]:
        """Return the parameter names of a workflow, as far as this caller can know them."""
        if op.code is not None:
            return [*op.code.signature.parameters]
        from raftoral.registry.catalog import parameters_of  # Late: commands do without it.

        cache, key, now = self._known_parameters, (op.workflow, op.version), time.monotonic()
        expires, names = cache.get(key, (now, ()))
        if expires <= now:
            # Set first, so that a burst of starts reads the definition once.
            cache[key] = now + PARAMETERS_KEPT_S, names
            try:
                names = parameters_of(await self._perform(ops.definitions.Definition(*key)))
            except Forbidden:
                pass  # A token may be allowed to start runs and not to read.
            except BaseException as error:
                cache.pop(key, None)
                if isinstance(error, UnknownDefinition):
                    return ()  # The start reports it, unless it joins a run.
                raise
            cache[key] = now + PARAMETERS_KEPT_S, names
        return names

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
        the options mean, and takes the input as one value. A keyword that names an option is always the option;
        if the workflow has a parameter of that name, pass it by position, or there is a warning.
        """
        op = _start(workflow, as_input(args, kwargs), id, version, policy, request)
        policy_given = None if policy == "join" else policy
        await self._warn_of_options(
            op, args, id=id, version=version, policy=policy_given, request=request
        )
        return await self._started(op)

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

        Any other value is the only argument. This is for callers that have the input as one value; the others
        use `start`.

        Without an ``id`` the run gets a new one. If a run with this id exists, ``policy`` decides:
        ``join`` returns it if workflow and input are the same, ``reject`` never does, and
        ``retry_failed`` starts it again if it ended without completing, and else joins it. Raises
        `RunConflict` if it returns no run, and `ResultExpired` if the run that it would join was
        removed after its retention time. You can repeat the call with the same ``request``: it starts
        one run under every policy.

        With a ``queue`` the run waits there until the limits let it start, and counts until it has ended;
        `resume` starts it at once. ``key`` and ``priority`` are those of `Compute.queue`. A `Queue` that the
        node's registry lacks is declared with its limits. In a queue that has no limits yet, the run waits for them.

        Raises `DefinitionRefused` for a new run if the version is deployed with other code than
        ``workflow`` has. A run that exists is joined anyway.
        """
        op = _start(workflow, input, id, version, policy, request, queue, key, priority)
        return await self._started(op)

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

        Options and arguments share the keywords, as in `start`. Raises the errors of `Run.result`, and
        `InvalidInput` for invalid arguments.
        """
        op = _start(workflow, as_input(args, kwargs), id, version)
        checked("timeout", seconds, timeout)
        await self._warn_of_options(op, args, id=id, version=version, timeout=timeout)
        return await self._result(op, timeout)

    # -------------------------------------------------------------- looking
    async def show(self, id: str, *, local: bool = False) -> RunView:
        """Return the state of a run; ``local`` reads this node's own copy, which may be old.

        If most nodes of the run's group do not respond, a node shows its copy: ``unconfirmed`` is True then.
        Raises `UnknownRun`, or `ResultExpired` if the run was removed after its retention time.
        """
        return await self._perform(ops.runs.Show(id, local=local))

    async def wait(
        self, id: str, timeout: float | None = None, *, or_parked: bool = False
    ) -> RunView:
        """Wait until a run has ended, for at most ``timeout`` seconds; return its state.

        With ``or_parked`` also return when the run is parked: its `reason` says why.
        """
        return await self._perform(ops.runs.Show(id, timeout, or_parked))

    async def signal(
        self, run_id: str, signal: str, payload: Any = None, *, id: str | None = None, by: str = ""
    ) -> None:
        """Send a signal to a run. You can send it again with the same ``id``: it arrives once.

        Raises `InvalidInput` if the workflow has no signal with this name, or if ``payload`` does not
        match the declared type, and `UnknownRun` if the run does not exist (yet).
        """
        await self._perform(ops.runs.Signal(run_id, signal, payload, id, by))

    async def update(
        self,
        run_id: str,
        update: str,
        payload: Any = None,
        *,
        id: str | None = None,
        timeout: float | None = None,
        by: str = "",
        returns: Any = Any,
    ) -> Any:
        """Send an update to a run and return its response. The run handles the same ``id`` once.

        ``returns`` is the type of the response; without it, objects in the response are plain data.

        Raises `InvalidInput` like `signal`, `UpdateRefused` if the workflow's handler rejects it,
        `RunEnded` if the run ends before it responds, and `TimeoutError` after ``timeout`` seconds.
        """
        answer = await self._perform(ops.runs.Update(run_id, update, payload, id, timeout, by))
        return result_as(answer, returns)

    async def cancel(
        self, id: str, *, reason: str = "", request: str | None = None, by: str = ""
    ) -> None:
        """Cancel a run: `Cancelled` is raised at the step where it waits; it cleans up and ends.

        You can repeat `cancel`, `terminate`, `pause` and `resume` with the same ``request``: each
        takes effect once. A run remembers the last 64 of these ids. ``by`` names the caller: `show` lists it
        under ``actions``, for these calls and for `signal`, `update`, `skip` and `retry`.
        """
        await self._perform(ops.runs.Cancel(id, reason, request, by))

    async def terminate(
        self, id: str, *, reason: str = "", request: str | None = None, by: str = ""
    ) -> None:
        """End a run at once: its code does not clean up, and no compensations run."""
        await self._perform(ops.runs.Terminate(id, reason, request, by))

    async def skip(
        self, id: str, step: str, *, reason: str = "", request: str | None = None, by: str = ""
    ) -> None:
        """Skip a compensation that cannot succeed. The run continues as if it had completed.

        ``step`` is its path, for example ``undo/payment``; `UsageError` for any other step, and for one
        that the run does not try any more.
        """
        await self._perform(ops.runs.Skip(id, step, reason, request, by))

    async def pause(
        self, id: str, *, reason: str = "", request: str | None = None, by: str = ""
    ) -> None:
        """Pause a run: it starts no new steps. Running steps finish, and timers continue."""
        await self._perform(ops.runs.Pause(id, reason, request, by))

    async def resume(self, id: str, *, request: str | None = None, by: str = "") -> None:
        """Resume a paused run."""
        await self._perform(ops.runs.Resume(id, request, by))

    async def retry(
        self, id: str, *, generation: int | None = None, new_keys: bool = False, by: str = ""
    ) -> int:
        """Retry a run that failed, was cancelled or was terminated, from the step that failed.

        Steps that were compensated are done again; the results of other completed steps stay. If a
        compensation failed, the run continues with that, and then ends with its first error. Failed child
        runs are retried too. A step that is attempted again keeps its idempotency key, unless you request
        ``new_keys``. All failures that the run did not recover from are retried at once, and the deadlines and
        timeouts of open steps start again. `UsageError` if the run would end the same way again; the message says what to do.

        Returns the new generation of the run. ``generation`` is the one that ended: with it you can
        repeat the call, and the run is retried once.
        """
        return await self._perform(ops.runs.Retry(id, generation, new_keys, by))

    async def fork(
        self, id: str, position: int, *, new_id: str | None = None, version: int | None = None
    ) -> Run[Any]:
        """Start a new run with the first ``position`` events of another one; return its handle.

        It continues from there, with the same version or with another one that replays these events.
        """
        return Run(self, await self._perform(ops.runs.Fork(id, position, new_id, version)))

    async def complete_callback(self, token: str, value: Any = None) -> None:
        """Complete the callback with this ``token``; ``value`` is its result.

        You can repeat the call; a second, different result raises `CallbackOver`.
        """
        await self._perform(ops.runs.CompleteCallback(token, value))

    async def fail_callback(self, token: str, error: BaseException) -> None:
        """Let the callback with this ``token`` fail with ``error``."""
        from raftoral.replay.failures import failure_of  # Late: most commands do without it.

        failure: Any = failure_of(
            checked("error", instance_of(BaseException, "an exception"), error)
        )
        await self._perform(ops.runs.FailCallback(token, *failure[:3]))

    async def beat_callback(self, token: str) -> None:
        """Send a heartbeat for the callback with this ``token``: the work on it continues."""
        await self._perform(ops.runs.BeatCallback(token))

    async def query(
        self, run_id: str, query: str, *, consistent: bool = False, returns: Any = Any
    ) -> Any:
        """Run a query of the workflow on the committed cells of a run, and return its result.

        The result may be slightly stale; with ``consistent`` it includes every change made before
        this call. Raises `UnknownQuery`, which lists the queries, or `QueryFailed` if the query
        itself raises. ``returns`` is as for `update`.
        """
        return result_as(await self._perform(ops.runs.Query(run_id, query, consistent)), returns)

    async def history(
        self, id: str, *, local: bool = False, generation: int | None = None
    ) -> HistoryView:
        """Return the history of a run; ``local`` reads this node's own copy, which may be old.

        A run starts a new ``generation`` (counted from 0) when it continues as new, is retried or is
        replaced; None is the newest. Earlier ones are kept for the retention time of the run; after it
        this raises `ResultExpired`, which says which generation is the oldest.

        It shows callback tokens without their secrets.
        """
        return await self._perform(ops.runs.History(id, local, generation))

    def watch(self, id: str) -> AsyncIterator[RunView]:
        """Yield the state of a run now, and after each change of its status, owner or reason.

        Stops when the run has ended.
        """
        return self._stream(ops.runs.Watch(id))

    def follow(self, id: str, *, generation: int = 0, position: int = 0) -> AsyncIterator[Steps]:
        """Yield the events of a run as they are recorded, in batches, until the run has ended.

        Starts at ``position`` of ``generation``, or at the start of the next one that exists.
        """
        return self._stream(ops.runs.Follow(id, generation, position))

    async def count(self, *by: str, where: str = "") -> list[CountView]:
        """Return numbers of runs, the largest first: by any of ``workflow``, ``version``, and ``status`` or ``step``.

        By step it counts live runs, each at one step that it waits for. Counts are kept up to date, so this reads
        no run, unless you give a filter as for `list`. They may be slightly old.
        """
        return await self._perform(ops.runs.Count(by, where))

    async def attention(self) -> AttentionView:
        """Return what needs a person, one row for each cause: runs that failed, are parked or paused, or wait for a signal.

        An error that a workflow declares under ``raises`` is an outcome, and is not listed. It may be slightly old.
        """
        return await self._perform(ops.runs.Attention())

    def changes(self, *, where: str = "", limit: int = 50) -> AsyncIterator[list[RunView]]:
        """Yield the newest runs that match a filter of `list`: now, and at most once a second if they have changed."""
        return self._stream(ops.runs.Changes(where, limit))

    async def stops(
        self, id: str, first: int | None = None, last: int | None = None, *, whole: bool = False
    ) -> ReplayView:
        """Replay a run, and return its positions and values after the events ``first`` to ``last``.

        They are counted from 1; the default is the newest alone, and `InvalidInput` is raised for more than 200. Values
        have 200 characters; with ``whole`` those of the first stop have 20,000. Another process does the replay, and
        imports the module of a Python workflow for it. No activity is called.
        """
        return await self._perform(ops.runs.Stops(id, first, last, whole))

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
    ) -> Page[RunView]:
        """Return runs, newest first. For the next page, pass this page's ``after``, or the id of its last run.

        Arguments that are None do not filter. ``started_after`` is inclusive. ``attributes`` maps
        cells to their required values; the workflow must name these cells in ``search``. ``where`` is a
        filter such as ``error == "Timeout" or (age > 2h and cells.total >= 100EUR)``; `InvalidInput` for a bad one.
        """
        period = started_after, started_before
        op = ops.runs.List(status, name, version, *period, attributes, limit, after, where)
        filters = repr((status, name, version, period, attributes, where))
        if op.after is not None:
            op = op.replace(after=self._cursors.find(filters, op.after))
        try:
            page = Page(await self._perform(op))
        except UnknownRun:
            if (place := place_of(op.after or "")) is None:
                raise
            # Nodes before 0.4 take a cursor for the id of a child.
            page = Page(await self._perform(op.replace(after=place.run_id)))
        self._cursors.note(filters, page)
        return page


class ScheduleCalls(OperationCaller):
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
        interval such as ``"every 15m"``, which ignores the zone and warns of one. Each run has an id such as ``id@2026-11-25T09:00:00Z``.
        ``overlap`` says what to do at a time when the last run has not ended: leave the new one out
        (``skip``), start it after the last one (``buffer_one``; one can wait), beside it (``allow``), or
        once the last one was stopped (``cancel_other``, ``terminate_other``).
        Runs that were missed while the cluster was down start later: one after the other with ``skip``
        and ``buffer_one``, at once with ``allow``, and only the newest with the other two. None starts
        that is more than ``catch_up`` late (default: seven days), and only the newest 1,000 do. Without
        a version each run uses the newest one.
        """
        name, version = _target(workflow, version)
        view = await self._perform(
            ops.schedules.PutSchedule(
                id, name, when, arguments_of(input), version, zone, overlap, start, end, catch_up
            )
        )
        if view.warning:
            warnings.warn(f"schedule {id}: {view.warning}", stacklevel=2)
        return view

    async def schedule(self, id: str) -> ScheduleView:
        """Return the state of a schedule; `UnknownSchedule` if there is none."""
        return await self._perform(ops.schedules.ShowSchedule(id))

    async def schedules(self) -> list[ScheduleView]:
        """Return all schedules, by id."""
        return await self._perform(ops.schedules.ListSchedules())

    async def pause_schedule(
        self, id: str, *, reason: str = "", request: str | None = None
    ) -> None:
        """Pause a schedule: it starts no runs, and those that it misses do not start later."""
        await self._perform(ops.schedules.PauseSchedule(id, reason, request))

    async def resume_schedule(self, id: str, *, request: str | None = None) -> None:
        """Resume a paused schedule, from now on."""
        await self._perform(ops.schedules.ResumeSchedule(id, request))

    async def drop_schedule(self, id: str, *, revision: int | None = None) -> None:
        """Delete a schedule, if it exists. Its runs continue.

        Raises `ScheduleConflict` if its revision is no longer ``revision``.
        """
        await self._perform(ops.schedules.DropSchedule(id, revision))

    async def trigger_schedule(self, id: str, *, at: datetime | None = None) -> str:
        """Start a run of a schedule now, even if another one is running; return its id.

        You can repeat the call with the same ``at``: it starts one run. `UsageError` if ``at`` is a time of the
        schedule that has not come yet.
        """
        return await self._perform(ops.schedules.TriggerSchedule(id, at))

    async def backfill_schedule(self, id: str, start: datetime, end: datetime) -> list[str]:
        """Start the runs that a schedule has from ``start`` to ``end``, both included.

        At most 1,000, even if others are running. Returns all ids; existing runs do not start again. Times
        that have not come yet are left to the schedule; `UsageError` if ``start`` is in the future.
        """
        return await self._perform(ops.schedules.BackfillSchedule(id, start, end))


class ClusterCalls(OperationCaller):
    """The methods of `Node` for definitions and for the cluster."""

    @abstractmethod
    async def _deploy_python(self, workflow: Workflow[Any, Any]) -> DefinitionView:
        """Deploy a workflow of the application's registry."""

    # -------------------------------------------------------------- definitions
    async def amend(
        self, definition: Definition, instead_of: str, *, signature: bytes = b""
    ) -> DefinitionView:
        """Replace the code of a deployed version; its live runs continue with the new code.

        `raftoral amend` first checks that their histories replay on it. ``instead_of`` is the meaning hash
        of the code that it replaces; raises `DefinitionRefused` if the version has another one now.
        """
        return (await self._perform(ops.definitions.Amend(definition, instead_of, signature)))[0]

    async def deploy(
        self,
        what: str | Path | Workflow[Any, Any],
        *,
        path: str = "<text>",
        percent: int = 100,
        max_failed: float | None = None,
        min_runs: int | None = None,
    ) -> list[DefinitionView]:
        """Deploy a `.rwf` file (a `Path`), a `.rwf` text, or a Python workflow of the registry.

        Error messages show ``path`` as the file name of a source string. Returns one view for each workflow.
        Raises `DefinitionRefused` with all diagnostics, or if the version exists with other code.

        With ``percent``, a new version is a canary: it takes that share of the new runs from the start.
        The cluster rolls it back if more than ``max_failed`` percent of its runs fail or park, once
        ``min_runs`` (20) have. A version that is deployed already keeps its share.
        """
        share = percent, max_failed, min_runs
        if isinstance(what, Workflow):
            if share != (100, None, None):
                from raftoral.registry.definition import python_definition

                first = [python_definition(what)]
                await self._perform(ops.definitions.DeployAll(first, (), "", "", b"", (), *share))
            return [await self._deploy_python(what)]
        if isinstance(what, Path):
            what, path = _read(what), str(what)
        return await self._perform(ops.definitions.Deploy(what, path, *share))

    async def deploy_all(
        self,
        definitions: Sequence[Definition],
        *,
        checked_against: Sequence[str] = (),
        by: str = "",
        note: str = "",
        signature: bytes = b"",
        checks: Sequence[str] = (),
        percent: int = 100,
        max_failed: float | None = None,
        min_runs: int | None = None,
    ) -> list[DefinitionView]:
        """Deploy several workflows, all or none; `raftoral deploy` first checks them and their live runs.

        ``checked_against`` has for each the meaning hash of the version that new runs took then, empty if
        there was none; raises `DefinitionRefused` if another one was deployed since, or if the nodes have a
        ``deploy_key`` and the ``signature`` is not for it. ``checks`` has for each what the replay of runs has
        found; `definitions` shows it. ``percent`` and the failure limit are those of `deploy`. You can safely
        repeat the call.
        """
        share = percent, max_failed, min_runs
        return await self._perform(
            ops.definitions.DeployAll(
                definitions, checked_against, by, note, signature, checks, *share
            )
        )

    async def definitions(self) -> list[DefinitionView]:
        """Return every deployed version."""
        return await self._perform(ops.definitions.Definitions())

    async def definition(self, name: str, version: int | None = None) -> Definition:
        """Return a deployed version with its source; without a number the one that new runs take."""
        return await self._perform(ops.definitions.Definition(name, version))

    async def describe(self, name: str, version: int | None = None) -> WorkflowView:
        """Return a deployed version with its errors, JSON schemas and picture; `UnknownDefinition` if there is none."""
        return await self._perform(ops.definitions.Describe(name, version))

    async def migrate(self, run_id: str, version: int, *, other_undo: bool = False) -> None:
        """Migrate a live run to another version of its workflow.

        The run keeps its id, cells, timers and mail. Raises `RunConflict` if the code of that version does not
        repeat the run's history, or would undo a completed step in another way, unless ``other_undo`` accepts
        that; and `Unavailable` if a step was attempted all the time.
        """
        await self._perform(ops.runs.Migrate(run_id, version, other_undo))

    async def missing(self, definitions: Sequence[Definition]) -> list[dict[int, str]]:
        """Return for each definition why nodes could not run it, by node; an empty text if one could.

        Nodes that do not respond are left out.
        """
        return await self._perform(ops.definitions.Missing(definitions))

    async def set_version(
        self,
        name: str,
        version: int,
        state: str,
        *,
        percent: int = 100,
        by: str = "",
        note: str = "",
        max_failed: float | None = None,
        min_runs: int | None = None,
    ) -> None:
        """Make a version ``active``, ``retiring`` or ``removed``.

        New runs take the newest active version, or ``percent`` of them do and the others take the one
        before. To roll back, activate the older version: the newer ones retire. Runs continue with the version
        that they have. Raises `DefinitionRefused`, for example if a run needs a version that you remove.
        A version with a share keeps its failure limit (see `deploy`) unless you give another.
        """
        limit = max_failed, min_runs
        await self._perform(
            ops.definitions.SetVersion(name, version, state, percent, by, note, *limit)
        )

    async def compare_versions(
        self,
        name: str,
        version: int | None = None,
        *,
        max_failed: float | None = None,
        min_runs: int | None = None,
    ) -> ComparisonView:
        """Compare a version with the one before, by the runs that started since its share was set.

        By default that is the newest version that is active or was rolled back. ``max_failed`` (percent) and
        ``min_runs`` replace its own failure limit for the verdict. Raises `UnknownDefinition` if there is no
        older version.
        """
        return await self._perform(
            ops.definitions.CompareVersions(name, version, max_failed, min_runs)
        )

    # -------------------------------------------------------------- the cluster
    async def nodes(self) -> list[NodeView]:
        """Return the nodes of the cluster, as this one knows them."""
        return await self._perform(ops.cluster.Nodes())

    async def remove_node(self, node: int | str, *, grace: Span | None = None) -> None:
        """Remove a node, by number or name, from the cluster permanently; `nodes` shows the progress.

        Other nodes continue its runs, and a spare node replaces it, even if it does not respond. Its
        running activities have ``grace`` to end, an hour by default. You can repeat the call, also with
        another ``grace``. Raises `UnknownNode`, or `UsageError` if it is the last node, or if the
        other nodes would have no majority (the message says what to do).
        """
        await self._perform(ops.cluster.RemoveNode(node, grace))

    async def set_replicas(self, replicas: int) -> None:
        """Keep 3 or 5 replicas of each group: five survive two failures, if there are five nodes with data folders.

        Returns at once. The groups change a few at a time, and ``survives`` of `status` shows the effect.
        """
        await self._perform(ops.cluster.SetReplicas(replicas))

    async def queues(self) -> list[QueueView]:
        """Return the queues of the cluster, by name, with how many calls run and wait in each."""
        return await self._perform(ops.cluster.Queues())

    async def set_queue(self, queue: Queue, *, request: str | None = None) -> None:
        """Give a queue other limits, at once and on all nodes: ``set_queue(Queue("emails", concurrency=5))``.

        They hold until an application starts whose code declares other limits than before. Calls that run go
        on, also if there are too many now. The same ``request`` sets them once.
        """
        checked("queue", instance_of(Queue, "a Queue"), queue)
        limits = queue.concurrency, queue.rate, queue.per, queue.per_key
        await self._perform(ops.cluster.PutQueue(queue.name, *limits, request))

    async def finish_upgrade(self) -> None:
        """Enable what the newest release brought, once all nodes run it; `status` shows what is missing.

        After that no node can go back to an older release. Raises `UsageError` with what to do first. You
        can repeat the call.
        """
        await self._perform(ops.cluster.FinishUpgrade())

    async def status(self) -> ClusterView:
        """Return the cluster as this node sees it."""
        return await self._perform(ops.cluster.Status())

    async def metrics(self) -> str:
        """Return the metrics of this node in the text format of Prometheus, as ``/metrics`` does."""
        return await self._perform(ops.cluster.Metrics())

    def backup(self) -> AsyncIterator[bytes]:
        """Yield the bytes of a backup of the whole cluster as it is now; `raftoral restore` reads them.

        The backup is complete only if the iteration ends without an error. It contains all inputs and
        results, and the tokens of callbacks. Raises `Unavailable` if a group has no leader.
        """
        return self._stream(ops.cluster.Backup())


class AccessCalls(OperationCaller):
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
        return await self._perform(ops.cluster.AddToken(digest, scopes, name, expires))

    async def tokens(self) -> list[TokenView]:
        """Return all tokens without their secrets, the oldest first."""
        return await self._perform(ops.cluster.Tokens())

    async def check_token(self, digest: str) -> TokenView:
        """Return the token with this SHA-256; `Unauthenticated` unless it is valid."""
        return await self._perform(ops.cluster.CheckToken(digest))

    async def revoke_token(self, id: str) -> list[int]:
        """Revoke a token, by its id or by itself. Return the nodes that have not confirmed it yet.

        Those may accept it for up to five minutes. You can repeat the call.
        """
        return await self._perform(ops.cluster.RevokeToken(id))

    async def revoke_certificate(self, serial: str) -> list[int]:
        """Revoke the certificate of a node or a client, by its serial number in hexadecimal; see `revoke_token`."""
        return await self._perform(ops.cluster.RevokeCertificate(serial))


class Calls(RunCalls, ScheduleCalls, ClusterCalls, AccessCalls):
    """The calls of a node, for its own application and for clients."""


def _target(workflow: str | Workflow[Any, Any], version: int | None) -> tuple[str, int | None]:
    if isinstance(workflow, Workflow):
        return workflow.name, workflow.version
    return workflow, version


def _start(
    workflow: str | Workflow[Any, Any],
    input: Any,
    id: str | None,
    version: int | None,
    policy: Policy = "join",
    request: str | None = None,
    queue: Queue | str | None = None,
    key: str | int = "",
    priority: int = PRIORITY,
) -> ops.runs.Start:
    name, version = _target(workflow, version)
    given = arguments_of(input)
    return ops.runs.Start(
        *(name, given, id, version, policy, request),
        queue=queue,
        key=key,
        priority=priority,
        single=given is input and not isinstance(input, Mapping | list | tuple),
        code=workflow if isinstance(workflow, Workflow) else None,
        queue_limits=str(queue.limits) if isinstance(queue, Queue) else "",
    )


def _read(path: Path) -> str:
    try:
        return read_text(path)
    except OSError as error:
        raise InvalidInput(f"cannot read {path}: {error.strerror}") from None
    except NotText as error:
        raise InvalidInput(f"{path} {error}") from None
