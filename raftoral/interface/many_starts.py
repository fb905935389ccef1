"""The caller's side of ``start_many``: reads any number of starts, and passes them on in batches.

An import that starts 10,000 jobs one by one waits for 10,000 requests and syncs, and one that starts them all at once
holds them all in memory. Here one batch is in flight, and the next is read only after its response. The caller must
give every start an id: an interrupted call can only be repeated as a whole, and the ids keep that from starting a run
twice.

`ManyStarts` forms the batches. `start_here` executes one on a node of this process, and `send_batch` sends it to
another process. Both return the *refusal* of each start: its error, or None if it was accepted.
"""

from __future__ import annotations

from collections.abc import AsyncIterable, Iterable
from contextvars import copy_context
from dataclasses import KW_ONLY, dataclass, field
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from raftoral.codec import pack_value, unpack_trusted
from raftoral.errors import InvalidInput, RaftoralError, Unauthenticated, Unavailable, from_fields
from raftoral.interface.operations import start_batches
from raftoral.interface.operations.base import lacks_path
from raftoral.registry.screening import caller_warnings, warn_caller
from raftoral.registry.start_order import subjects_of
from raftoral.replay.effects.queues import PRIORITY

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Hashable, Mapping
    from contextlib import AbstractContextManager
    from datetime import datetime

    from raftoral.interface.facade import RunCalls
    from raftoral.interface.operations.base import Transport
    from raftoral.interface.operations.runs import Start
    from raftoral.interface.views import Policy
    from raftoral.registry.loader import Loader
    from raftoral.replay.effects import Queue, Span, Workflow

    Send: TypeAlias = Callable[[list[Start]], Awaitable[list[Exception | None]]]

BATCH_STARTS_MAX: Final = 250
BATCH_BYTES_MAX: Final = 200_000
"""The most that the inputs and labels of a batch take, unless it has only one start."""


@dataclass(frozen=True, slots=True, eq=False)
class NewRun:
    """One start for `Node.start_many`. The arguments are those of `Node.start_run`, but ``id`` is required."""

    workflow: str | Workflow[Any, Any]
    input: Any = field(default=None, repr=False)
    _: KW_ONLY
    id: str
    version: int | None = None
    policy: Policy = "join"
    request: str | None = None
    queue: Queue | str | None = None
    key: str | int = ""
    priority: int = PRIORITY
    labels: Mapping[str, str] | None = None
    delay: Span | None = None
    start_at: datetime | None = None
    cancel_after: Span | None = None


class ManyStarts:
    """One call of ``start_many``.

    ``build`` returns the operation of a start, with its ids. ``send`` executes a batch, and returns the refusal of each
    start.
    """

    def __init__(
        self,
        build: Callable[[NewRun], Start],
        send: Send,
        on_refusal: Callable[[NewRun, Exception], object] | None,
    ) -> None:
        self._build, self._send, self._on_refusal = build, send, on_refusal
        # Each start with its operation, or with the error that building it has raised. Errors wait here, so that
        # refusals are reported in the caller's order.
        self._batch: list[tuple[NewRun, Start | Exception]] = []
        self._batch_bytes = 0
        self._accepted = self._refused = 0
        self._first_refusal: tuple[NewRun, Exception] | None = None

    async def start(self, runs: Iterable[NewRun] | AsyncIterable[NewRun]) -> int:
        """Start all ``runs``, and return how many were accepted. This suspends only if ``runs`` or ``send`` do."""
        if not isinstance(runs, Iterable | AsyncIterable):
            raise _wrong_type_error(runs)
        try:
            if isinstance(runs, AsyncIterable):
                async for run in runs:
                    await self._add(run)
            else:
                for run in runs:
                    await self._add(run)
        except Exception:
            await self._flush()  # As in a loop of single starts, those before the error happen.
            raise
        await self._flush()
        if self._first_refusal is not None:
            run, error = self._first_refusal
            error.add_note(
                f"This is the refusal of {run.id!r:.220}. Starts refused: {self._refused:,}; accepted: "
                f"{self._accepted:,}. Pass `on_refusal` to get each refusal."
            )
            raise error
        return self._accepted

    def start_blocking(self, runs: Iterable[NewRun]) -> int:
        """Like `start`, without an event loop. ``send`` must block instead of suspending."""
        if isinstance(runs, AsyncIterable):
            raise InvalidInput(
                "a blocking call cannot read an async iterable; use `Node` or `AsyncClient`"
            )
        try:
            # A coroutine that never suspends runs to its end in this one step.
            self.start(runs).send(None)
        except StopIteration:
            return self._accepted
        raise AssertionError("`send` has waited for an event loop")

    async def _add(self, run: object) -> None:
        """Add a start to the batch. Send the batch first if the start does not fit, and afterwards if it is full."""
        if not isinstance(run, NewRun):
            raise _wrong_type_error(run)
        entry: Start | Exception
        try:
            entry, size = self._prepare(run)
        except Exception as error:
            entry, size = error, 0
        if self._batch_bytes + size > BATCH_BYTES_MAX:
            await self._flush()
        self._batch.append((run, entry))
        self._batch_bytes += size
        if len(self._batch) >= BATCH_STARTS_MAX or self._batch_bytes >= BATCH_BYTES_MAX:
            await self._flush()

    def _prepare(self, run: NewRun) -> tuple[Start, int]:
        """Return the operation of a start, and its size."""
        if run.id is None:
            raise InvalidInput(start_batches.NO_ID)
        op = self._build(run)
        data = pack_value(op.input)
        # A copy, since a generator may fill the same object again before this start is sent.
        return op.replace(input=unpack_trusted(data)), len(data) + len(str(op.labels))

    async def _flush(self) -> None:
        """Send the batch, and count or report the outcome of each start."""
        batch, self._batch, self._batch_bytes = self._batch, [], 0
        valid = [entry for _, entry in batch if not isinstance(entry, Exception)]
        refusals = iter(await self._send(valid) if valid else ())
        for run, entry in batch:
            error = entry if isinstance(entry, Exception) else next(refusals)
            if error is None:
                self._accepted += 1
            elif self._on_refusal is not None:
                self._on_refusal(run, error)
            else:
                self._refused += 1
                self._first_refusal = self._first_refusal or (run, error)


def _wrong_type_error(given: object) -> InvalidInput:
    return InvalidInput(
        "`start_many` takes an iterable of `NewRun`, such as `(NewRun(workflow, [each], id=...) for each in inputs)`, "
        f"and has got a {type(given).__name__}"
    )


async def start_here(
    batch: list[Start], loader: Loader, start: Callable[[Start], Awaitable[object]]
) -> list[Exception | None]:
    """Execute a batch on a node of this process, and return each start's refusal."""

    def subjects(op: Start) -> list[Hashable]:
        """Return what a start may share with others whose order it must keep, such as its id or its queue's key."""
        return subjects_of(loader, op.id, op.code or op.workflow, op.queue, op.key, op.queue_limits)

    # A warning should name the caller's line, but the starts run in tasks that lack the caller's frames. So collect the
    # warnings, and report them from here.
    warnings: list[str] = []
    token = caller_warnings.set(warnings)
    try:
        return await start_batches.start_each(batch, subjects, start)
    finally:
        caller_warnings.reset(token)
        for warning in warnings:
            warn_caller(warning)


async def send_batch(
    caller: RunCalls, transport: Transport, batch: list[Start]
) -> list[Exception | None]:
    """Send a batch to another process, within the caller's own checks and interceptors. Return each refusal.

    *Interceptors* are the application's hooks around each start, as for tracing. One request carries all starts, so
    their hooks are entered one by one before it, and left in reverse order after it.
    """
    refusals: dict[Start, Exception | None] = {}
    entered: dict[Start, _Intercepted] = {}
    try:
        for op in batch:
            try:
                # `code` is set if the caller has passed the workflow's function, and not just its name. The check may
                # deploy that function, and refuses an outdated one.
                if op.code is not None:
                    await caller._check_code(op.code, op.version)  # noqa: SLF001
                if caller._interceptors():  # noqa: SLF001
                    entered[op] = _Intercepted(caller._intercepting(op))  # noqa: SLF001
            # An outage is no fault of this start. It ends the whole call.
            except Unavailable:
                raise
            except Exception as error:
                refusals[op] = error
        refusals |= await _request(caller, transport, [op for op in batch if op not in refusals])
    except BaseException as error:
        for each in reversed(entered.values()):
            each.leave(error)
        raise
    # Each start's interceptors see its refusal. If they raise an error of their own, that replaces it.
    for op, each in reversed(entered.items()):
        refusals[op] = each.leave(refusals[op]) or refusals[op]
    return [refusals[op] for op in batch]


async def _request(
    caller: RunCalls, transport: Transport, batch: list[Start]
) -> dict[Start, Exception | None]:
    """Send starts in one request, or else one by one, and return their refusals."""
    refusals: dict[Start, Exception | None] = {}
    if len(batch) > 1:
        try:
            results = await transport.call(
                start_batches.StartMany([*map(start_batches.item_of, batch)])
            )
        except RaftoralError as error:
            # A node of release 2.0 has no route for batches. The loop below then sends each start alone.
            if not lacks_path(error):
                raise
        else:
            for op, result in zip(batch, results, strict=True):
                refusals[op] = None if result.error is None else from_fields(result.error)
    # Send alone each start that has no answer yet. Also resend those whose error is in `_refusals_to_repeat`: for
    # example, some callers add advice to an `UnknownDefinition`, but only when a single start raises it.
    for op in batch:
        if op in refusals and not isinstance(refusals[op], caller._refusals_to_repeat):  # noqa: SLF001
            continue
        refusals[op] = None
        try:
            # `send_batch` has entered the interceptors already.
            await caller._perform(op, intercept=False)  # noqa: SLF001
        # These are no faults of this start, so they end the whole call.
        except Unavailable, Unauthenticated:
            raise
        except RaftoralError as error:
            refusals[op] = error
    return refusals


class _Intercepted:
    """The entered interceptors of one start of a batch.

    They may set context variables, such as the current span. So each start has its own context, as it would in a task.
    """

    def __init__(self, manager: AbstractContextManager[object]) -> None:
        """Enter ``manager``."""
        self._manager, self._context = manager, copy_context()
        self._context.run(manager.__enter__)

    def leave(self, error: BaseException | None) -> Exception | None:
        """Leave the interceptors with the start's error, if any. Return the error that they raise instead."""
        kind, trace = (None, None) if error is None else (type(error), error.__traceback__)
        try:
            self._context.run(self._manager.__exit__, kind, error, trace)
        except Exception as raised:
            return raised
        return None
