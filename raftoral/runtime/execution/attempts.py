"""Runs one attempt of an activity, outside replay.

Owns the way into the application and back: a coroutine function runs on the application's loop, a
plain one in a thread, or in a process if it asks for one. The rules it keeps: an activity gets
copies of its arguments, so it cannot change the workflow's variables; an activity always ends in a
value that can be stored or in a failure; an attempt ends once.

The first two ways cross between two loops, and waking the other one costs more than all the rest of
a short step. So what goes one way in one turn of a loop shares a wake-up.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
from concurrent.futures import Future
from contextvars import Context
from copy import deepcopy
from functools import partial
from types import FunctionType
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias, cast

from raftoral.owner import decisions
from raftoral.owner.core import StepRefused
from raftoral.registry.calls import refusal
from raftoral.registry.interceptors import Attempting, attempting, intercepted
from raftoral.replay.context import ActivityContext, attempt_context, for_next_attempt
from raftoral.replay.failures import as_error, raised
from raftoral.replay.packing import stored_result
from raftoral.replay.text import visible
from raftoral.runtime.base.logs import escape_record
from raftoral.runtime.execution import django_support
from raftoral.runtime.execution.counters import Counters
from raftoral.runtime.execution.phases import PhaseBatch
from raftoral.runtime.execution.thread_bridge import LoopQueue
from raftoral.runtime.execution.threads import Threads, is_due_to_exit
from raftoral.runtime.execution.workers import Job, Workers, request_of

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Sequence

    from raftoral.errors import RaftoralError
    from raftoral.registry.app import Registry
    from raftoral.replay.effects import Compute
    from raftoral.replay.history import Failure, RunStarted
    from raftoral.values import Value

log = logging.getLogger("raftoral.activities")
log.addFilter(escape_record)

GRACE_S: Final = 5.0
"""How long an attempt that was asked to end may go on."""

_UNCHANGEABLE = frozenset({type(None), bool, int, float, str, bytes})


class Outcome(NamedTuple):
    """How an attempt ended: with a result that can be stored, or with a stored failure.

    ``error`` is what the activity raised, for the log.
    """

    ok: bool
    value: Value
    error: BaseException | None = None


CANCELLED: Final = Outcome(False, decisions.STOPPED)

Done: TypeAlias = "Callable[[Sequence[tuple[Attempt, Outcome | None]]], None]"
"""Called, in the node's loop, with attempts that ended. None is neither a success nor a failure: the
application stops, or the attempt has a ``refusal``."""


Parts: TypeAlias = "Callable[[Sequence[tuple[Attempt, str, Value]]], None]"
"""Called, in the node's loop, with results of parts that are to be settled: `Attempt.settled` answers."""


class Attempt:
    """One attempt under way; ``token`` is the name that its owner gave it."""

    __slots__ = (
        "_attempts", "begun_at", "call", "context", "cut_short", "done", "effect", "gone", "job", "noted", "over", "packed",
        "refusal", "settling", "stopping", "task", "thread", "timer", "token", "variables",
    )  # fmt: skip

    def __init__(
        self,
        attempts: Attempts,
        effect: Compute[Any],
        context: ActivityContext,
        done: Done,
        token: Any,
        gone: Callable[[], None] | None = None,
    ) -> None:
        self.gone = gone
        self.effect = effect
        self.context = context
        self.done = done
        self.token = token
        self.noted = context.pulse.told
        """What of its heartbeats the group knows, or is on its way there."""
        self.over = False
        self.packed = b""
        """The bytes of its result, once it has returned one in this process."""
        self.cut_short = False
        """Whether it ends behind a part, so that nothing but a result counts as its outcome."""
        self.settling: dict[str, Future[None]] = {}
        """The parts of its work that wait until their results are settled."""
        self.stopping = False
        self.begun_at: float | None = None
        self.call: Callable[[], Any] | None = None
        self.task: asyncio.Task[None] | None = None
        self.thread: Future[None] | None = None
        self.job: Job | None = None
        self.timer: asyncio.Handle | None = None
        self.variables = Context()
        """Empty at first: whatever is current in the node's loop belongs to another caller or run."""
        self.refusal: StepRefused | None = None
        """Why this process cannot do the step, if that is why the attempt has no outcome."""
        self._attempts = attempts

    def settled(self, part: str, refusal: RaftoralError | None = None) -> None:
        """Let the attempt go on behind a part: its result is settled, or cannot be, because of ``refusal``."""
        self.context.pulse.beat(b"")
        future = self.settling.pop(part, None)
        if future is None or not future.set_running_or_notify_cancel():
            return
        if refusal is None:
            self.context.memory.tries = 1
            future.set_result(None)
        else:
            future.set_exception(refusal)

    def end_if_it_rests(self, kept_back: Collection[str]) -> None:
        """End it without an outcome if it only waits behind these parts: another node goes on from there."""
        if self.context.memory.rests(kept_back):
            self.cut_short = self.context.pulse.cancelled = True
            self.cancel_parts()

    def cancel_parts(self) -> None:
        """Let the activity wait for no result of a part any more."""
        while self.settling:
            self.settling.popitem()[1].cancel()

    def stop(self, *, cut: bool) -> None:
        """Let the attempt know that its branch was cancelled; `done` is called with how it ends.

        It may go on to its end unless it is ``cut``: then it is asked to end, and given up after the
        grace time.
        """
        self.context.pulse.cancelled = True
        if cut:
            self._attempts.stop(self)

    def cancel(self) -> None:
        """Give the attempt up: `done` is not called. In a thread it goes on to its end."""
        if not self.over:
            self._attempts.give_up(self)


class Attempts:
    """Runs attempts for one node.

    ``application`` is the loop that async activities run on; each plain one has up to ``threads`` threads.
    """

    def __init__(
        self,
        registry: Registry,
        application: asyncio.AbstractEventLoop,
        threads: int,
        processes: int = 1,
    ) -> None:
        """Called in the node's loop, where all methods belong."""
        self._registry = registry
        self.loop = asyncio.get_running_loop()
        self._there = LoopQueue(application, self._begin_all)
        self._back = LoopQueue(self.loop, self._end_all)
        self._parts = LoopQueue(self.loop, self._settle_all)
        self._left = LoopQueue(self.loop, _call_all)
        self._threads = Threads(threads)
        self._workers = Workers(processes)
        self._interrupts = False
        self.tally = Counters()
        self.together = PhaseBatch()

    def clock(self) -> float:
        """Return the monotonic seconds that limits are counted in."""
        return self.loop.time()

    def function_of(self, activity: str) -> Callable[..., Any] | None:
        """Return the function that is registered under a name."""
        found = self._registry.activities.get(activity)
        return None if found is None else found.function

    def start(
        self,
        effect: Compute[Any],
        context: ActivityContext,
        done: Done,
        token: Any,
        parts: Parts = lambda _parts: None,
        gone: Callable[[], None] | None = None,
        started: RunStarted | None = None,
    ) -> Attempt:
        """Begin one attempt; ``done`` is called once, in a later turn, unless it is cancelled.

        The failure is what the activity raises; ``Timeout`` and ``HeartbeatTimeout`` after the
        attempt's limits, counted from when a thread or process is free for it; and ``BadResult``
        for a result that cannot be stored. ``gone`` is called once its code runs no more, which may be much
        later if it is in a thread, or will never run.
        """
        attempt = Attempt(self, effect, context, done, token, gone)
        workflow, generation = (started.name, started.generation) if started else ("", 0)
        activity = effect.call.activity
        about = context.run_id, workflow, generation, context.path, activity, context.attempt
        attempt.variables.run(attempting.set, tuple.__new__(Attempting, about))
        try:
            self._begin(attempt, parts)
        except Exception as error:
            self._back.send((attempt, _failed(attempt, error)))
            self._leave(attempt)
        else:
            if effect.options.within is not None or effect.options.heartbeat is not None:
                # In a later turn: if it is late by now, its owner does not know of it yet.
                attempt.timer = self.loop.call_soon(self._watch, attempt)
        return attempt

    def _begin(self, attempt: Attempt, parts: Parts) -> None:
        call = attempt.effect.call
        function, process = self._registry.implementation(call)
        assert function is not None, "the owner starts no attempt of an activity that is not here"
        if process:
            self._in_process(attempt, function)
            return
        attempt.context.memory.settle = partial(self._settle, attempt, parts)
        args, kwargs = _copied(call.args, call.kwargs)
        attempt.call = partial(function, *args, **kwargs)
        if plugins := self._registry.interceptors:
            attempt.call = intercepted(attempt.call, plugins, attempt.variables[attempting])
        if django_support.in_use():
            attempt.call = django_support.like_a_request(attempt.call)
        attempt.variables.run(attempt_context.set, attempt.context)
        if _is_async(function):
            if not self._there.send_after_turn(attempt, self.loop):
                self._back.send((attempt, None))
        else:
            run = attempt.variables.run
            attempt.thread = self._threads.submit(call.activity, run, self._in_thread, attempt)

    # -------------------------------------------------------------- in a process
    def _in_process(self, attempt: Attempt, function: Callable[..., Any]) -> None:
        call, context = attempt.effect.call, attempt.context
        request = request_of(function, call, context, typed=call.function is not None)

        def begun() -> None:
            attempt.begun_at = self.loop.time()

        def done(ok: bool, value: Value) -> None:
            error = as_error(cast("Failure", value)[:3]) if job.trace else None
            if error is not None:
                error.add_note(job.trace)
            self._back.send((attempt, Outcome(ok, value, error)))

        def refused(why: str) -> None:
            attempt.refusal = StepRefused(context.path, refusal(call.activity, context.path, why))
            about = attempt.variables[attempting]._asdict()
            log.warning(
                "run %s: %s\n%s", context.run_id, attempt.refusal.reason, job.trace, extra=about
            )
            self._back.send((attempt, None))

        job = attempt.job = Job(request, context.pulse, begun, done, refused)
        self._workers.run(attempt.job)

    # -------------------------------------------------------------- parts of its work
    def _settle(self, attempt: Attempt, parts: Parts, part: str, value: Value) -> Future[None]:
        """Have the result of a part settled; called from any thread."""
        future: Future[None] = Future()
        if not self._parts.send((attempt, parts, part, value, future)):
            future.cancel()
        return future

    def _settle_all(self, done: Sequence[tuple[Attempt, Parts, str, Value, Future[None]]]) -> None:
        by_owner: dict[Parts, list[tuple[Attempt, str, Value]]] = {}
        for attempt, parts, part, value, future in done:
            if attempt.over:
                future.cancel()
            else:
                attempt.settling[part] = future
                by_owner.setdefault(parts, []).append((attempt, part, value))
        for parts, some in by_owner.items():
            parts(some)

    # -------------------------------------------------------------- in a thread
    def _in_thread(self, attempt: Attempt) -> None:
        """Run a plain activity; what no future can carry becomes a failure of that name."""
        assert attempt.call is not None
        attempt.begun_at = self.loop.time()
        try:
            result = attempt.call()
            if inspect.isawaitable(result):
                # A plain function around a coroutine function, as many decorators make.
                attempt.call = lambda: result
                # This thread is still inside the first one, and no task may enter it meanwhile.
                attempt.variables = attempt.variables.copy()
                self._to_application(attempt)
                return
            outcome = _returned(attempt, result)
        except BaseException as error:
            outcome = _failed(attempt, error)
        self._back.send((attempt, outcome))
        del outcome  # The traceback of its error holds this frame.
        self._leave(attempt)

    def _task_left(self, attempt: Attempt, _task: asyncio.Task[None]) -> None:
        self._leave(attempt)

    def _leave(self, attempt: Attempt) -> None:
        """Say once that the code of an attempt runs no more, or will never run; called from any thread."""
        gone, attempt.gone = attempt.gone, None
        if gone is not None:
            self._left.send(gone)

    # -------------------------------------------------------------- on the application's loop
    def _to_application(self, attempt: Attempt) -> None:
        if not self._there.send(attempt):
            self._back.send((attempt, None))

    def _begin_all(self, attempts: Sequence[Attempt]) -> None:
        """In the application's loop: begin those attempts, stop those that are given up."""
        loop = self._there.loop
        for attempt in attempts:
            if attempt.task is not None:
                attempt.task.cancel()
            elif attempt.over or attempt.stopping:
                self._back.send((attempt, CANCELLED))
                self._leave(attempt)
            else:
                work = self._on_application(attempt)
                attempt.task = loop.create_task(work, context=attempt.variables)
                if attempt.gone is not None:
                    attempt.task.add_done_callback(partial(self._task_left, attempt))

    async def _on_application(self, attempt: Attempt) -> None:
        """Await an async activity; its `sys.exit` must not stop the application's loop."""
        assert attempt.call is not None
        attempt.begun_at = attempt.begun_at or self.loop.time()
        outcome: Outcome | None = None
        try:
            result = await attempt.call()
            outcome = _returned(attempt, result)
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if task is None or task.cancelling():
                outcome = CANCELLED if attempt.stopping else None
                raise
            outcome = Outcome(
                False, ["CancelledError", "something that it waited for was cancelled", {}]
            )
        except (KeyboardInterrupt, GeneratorExit):
            raise  # The application ends, and with it its loop.
        except BaseException as error:
            outcome = _failed(attempt, error)
        finally:
            self._back.send((attempt, outcome))
            del outcome  # The traceback of its error holds this frame.

    # -------------------------------------------------------------- back in the node's loop
    def _end_all(self, ended: Sequence[tuple[Attempt, Outcome | None]]) -> None:
        """Report all attempts that ended since the last turn."""
        by_owner: dict[Done, list[tuple[Attempt, Outcome | None]]] = {}
        now = self.loop.time()
        for attempt, outcome in ended:
            if not attempt.over:
                if outcome is not None and not outcome.ok:
                    outcome = self._counted(attempt, outcome)
                self.tally.attempts[attempt.effect.call.activity].add(
                    now - (attempt.begun_at or now)
                )
                self._over(attempt)
                if outcome is not None and not outcome.ok:
                    failure = cast("Failure", outcome.value)
                    context = attempt.context
                    whole = for_next_attempt(failure, context.pulse.told, context)
                    outcome = outcome._replace(value=whole)
                by_owner.setdefault(attempt.done, []).append((attempt, outcome))
        with self.together:
            for done, some in by_owner.items():
                done(some)

    def _counted(self, attempt: Attempt, failed: Outcome) -> Outcome | None:
        """Log and count a failure, and return it; None if it is not the activity's own."""
        if self._interrupts or attempt.cut_short:
            return None  # It probably failed because this node stops.
        if is_due_to_exit(failed.error):
            attempt.refusal = _exit_refusal(attempt, failed)
            return None
        if attempt.context.memory.unreadable:
            attempt.refusal = _unreadable_refusal(attempt)
            return None
        if failed.value != decisions.STOPPED:
            report(attempt, failed)
            self.tally.failed(attempt.effect.call.activity, as_error(failed.value).name)
        return failed

    def _over(self, attempt: Attempt) -> None:
        attempt.over = True
        attempt.context.pulse.cancelled = True
        attempt.cancel_parts()
        memory = attempt.context.memory
        if memory.settle is not None:
            memory.settle = _too_late  # It held the attempt, in a cycle.
        if attempt.timer is not None:
            attempt.timer.cancel()
        if attempt.job is not None:
            self._workers.cancel(attempt.job)
            self._leave(attempt)

    def _watch(self, attempt: Attempt) -> None:
        """Fail an attempt whose time is up; else look again when it may be."""
        options, now = attempt.effect.options, self.loop.time()
        begun = now if attempt.begun_at is None else attempt.begun_at
        soonest = None
        for limit, since, name in (
            (options.within, begun, "Timeout"),
            (options.heartbeat, attempt.context.pulse.beaten_at, "HeartbeatTimeout"),
        ):
            if limit is None:
                continue
            left = max(since, begun) + limit.total_seconds() - now
            if left <= 0:
                self._end_all([(attempt, Outcome(False, decisions.late(name, limit)))])
                self._let_go(attempt)
                return
            soonest = left if soonest is None else min(soonest, left)
        assert soonest is not None, "an attempt without limits is not watched"
        attempt.timer = self.loop.call_later(soonest, self._watch, attempt)

    def stop(self, attempt: Attempt) -> None:
        """Ask an attempt to end, and wait for its outcome for the grace time at most."""
        if attempt.over or attempt.stopping:
            return
        attempt.stopping = True
        attempt.context.pulse.cancelled = True
        if attempt.timer is not None:
            attempt.timer.cancel()
        attempt.timer = self.loop.call_later(GRACE_S, self._back.send, (attempt, CANCELLED))
        if attempt.job is not None:
            self._workers.ask_to_end(attempt.job)
        elif attempt.thread is not None and attempt.thread.cancel():
            self._back.send((attempt, CANCELLED))
            self._leave(attempt)
        elif attempt.thread is None or attempt.task is not None:
            self._there.send(attempt)

    def interrupt(self, attempt: Attempt) -> None:
        """Have an attempt end because this node stops; only a result still counts as its outcome.

        An async activity is cancelled and a process is ended. A plain activity can only read in its context
        that it is to end, and goes on until it does.
        """
        self._interrupts = True
        attempt.context.pulse.cancelled = True
        if attempt.job is not None:
            self._workers.cancel(attempt.job)
            self._back.send((attempt, None))
        elif attempt.thread is not None and attempt.thread.cancel():
            self._back.send((attempt, None))
            self._leave(attempt)
        elif attempt.thread is None or attempt.task is not None:
            self._there.send(attempt)

    def give_up(self, attempt: Attempt) -> None:
        """Cancel an attempt that is not over, without a report."""
        self._over(attempt)
        self._let_go(attempt)

    def _let_go(self, attempt: Attempt) -> None:
        """Stop what an attempt that is over still does, as far as that is possible."""
        if attempt.thread is not None and attempt.thread.cancel():
            self._leave(attempt)  # It waited for a thread.
            return
        if attempt.job is None and (attempt.thread is None or attempt.task is not None):
            self._there.send(attempt)

    def close(self) -> None:
        """Take no more work; threads that still run are left to end by themselves."""
        self._threads.close()
        self._workers.close()


def _too_late(_part: str, _value: Value) -> Future[None]:
    """Settle no part: the attempt is over."""
    future: Future[None] = Future()
    future.cancel()
    return future


def _is_async(function: Callable[..., Any]) -> bool:
    if type(function) is FunctionType and function.__code__.co_flags & inspect.CO_COROUTINE:
        return True
    return inspect.iscoroutinefunction(function)


def _call_all(them: Sequence[Callable[[], None]]) -> None:
    for each in them:
        each()


def _copied(
    args: tuple[Any, ...], kwargs: Sequence[tuple[str, Any]]
) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Return copies of the arguments; immutable ones are not copied."""
    if not kwargs and _UNCHANGEABLE.issuperset(map(type, args)):
        return args, {}
    return deepcopy((args, dict(kwargs)))


def _returned(attempt: Attempt, result: object) -> Outcome:
    call = attempt.effect.call
    stored, attempt.packed = stored_result(
        call.activity, call.function, result, attempt.context.rules
    )
    return Outcome(True, stored)


def _failed(attempt: Attempt, error: BaseException) -> Outcome:
    failure: Any = raised(error, attempt.effect.call.errors, attempt.context.rules)
    return Outcome(False, failure, error)


def _exit_refusal(attempt: Attempt, outcome: Outcome) -> StepRefused:
    """Return why a step waits for the next process: this one exits, and Python has closed what it needs."""
    context, activity = attempt.context, attempt.effect.call.activity
    reason = (
        f"activity {activity} (step `{context.path}`) raised RuntimeError after the main thread of its "
        "process had returned. The step is attempted again by the next process"
    )
    about = attempt.variables[attempting]._asdict()
    log.warning("run %s: %s", context.run_id, reason, exc_info=outcome.error, extra=about)
    return StepRefused(context.path, reason, ran=attempt.begun_at is not None)


def _unreadable_refusal(attempt: Attempt) -> StepRefused:
    """Return why a step waits for other code: this one's types cannot hold a part that it has stored."""
    context, activity = attempt.context, attempt.effect.call.activity
    return StepRefused(
        context.path, refusal(activity, context.path, context.memory.unreadable), ran=True
    )


def report(attempt: Attempt, outcome: Outcome) -> None:
    """Log an attempt that failed, with the traceback if its code raised: one record for each attempt."""
    context, effect = attempt.context, attempt.effect
    failure = as_error(outcome.value)
    policy = effect.options.policy
    again = not context.pulse.cancelled and policy.repeats(
        failure.name, context.memory.tries, failure.classes
    )
    log.log(
        logging.WARNING if again else logging.ERROR,
        "run %s, step %s: attempt %d of %s failed%s: %s",
        context.run_id,
        context.path,
        context.attempt,
        effect.call.activity,
        " and will be repeated" if again else "",
        visible(str(failure)),
        exc_info=outcome.error,
        extra=attempt.variables[attempting]._asdict(),
    )
