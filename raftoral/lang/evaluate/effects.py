"""Compile statements that yield a single effect.

Each statement becomes a closure that builds the effect, and optionally an ``accept`` closure that receives its
result.
"""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar

from raftoral.errors import UsageError, WorkflowFailed
from raftoral.lang.boundary import Payload, TypeMismatch
from raftoral.lang.evaluate.expressions import nothing
from raftoral.lang.evaluate.frames import (
    FLOW,
    STEP,
    ErrorBoundary,
    bounded,
    fork_frame,
)
from raftoral.lang.ir import damaged
from raftoral.replay.effects import (
    Callback,
    CallWorkflow,
    Checkpoint,
    Compute,
    ContinueAsNew,
    Invocation,
    Log,
    Now,
    Options,
    Pending,
    Race,
    ReceiveSignal,
    RetryPolicy,
    Sleep,
    SleepUntil,
    StartWorkflow,
    Update,
)
from raftoral.replay.effects.base import check_idempotency_key
from raftoral.replay.effects.compute import ONCE
from raftoral.replay.effects.queues import Place, queue_key

if TYPE_CHECKING:
    from collections.abc import Callable, Generator

    from raftoral.lang.evaluate.frames import Flow, Frame, Pure, Steps
    from raftoral.lang.evaluate.program import Compiler
    from raftoral.lang.ir import Node
    from raftoral.replay.effects import Effect, Won

KEY_MAX: Final = 200

T = TypeVar("T")


class OpenCallback(NamedTuple):
    """An open callback, and the declared type of its result."""

    pending: Pending[Any]
    kind: Node


def statement(c: Compiler, node: Node) -> tuple[int, Any, Any]:
    """Compile a single-effect statement to (kind, closure, accept)."""
    expr = c.expr
    match node:
        case ["checkpoint", slot, name, value]:
            return STEP, checkpoint(name, expr(value)), store(slot)
        case ["set", slot, value]:
            return STEP, set_cell(slot, expr(value)), None
        case ["compute", slot, key, activity, args, clauses, undo]:
            accept = None if slot is None else store(slot)
            return STEP, compute(c, slot, key, activity, args, clauses, undo), accept
        case ["call", slot, key, name, version, pairs]:
            arguments = _named_arguments(c, pairs)
            accept_result = _decode_into(c, slot, c.results[name, version], f"workflow {name}")
            return (
                STEP,
                lambda f: CallWorkflow(key, name, **arguments(f)).at(version),
                accept_result,
            )
        case ["call_within", *call, timeout]:
            _, step, accept_result = statement(c, ["call", call[0], None, *call[2:]])
            return STEP, *_call_within(call[1], call[2], step, accept_result, expr(timeout))
        case ["now", slot, key]:
            return STEP, lambda f: Now(key), None if slot is None else store(slot)
        case ["start", slot, key, name, version, pairs, close]:
            arguments = _named_arguments(c, pairs)
            accept = None if slot is None else store(slot)
            return (
                STEP,
                lambda f: StartWorkflow(key, name, **arguments(f)).at(version).on_close(close),
                accept,
            )
        case ["restart", pairs]:
            arguments = _named_arguments(c, pairs)
            return STEP, lambda f: ContinueAsNew(**arguments(f)), None
        case ["renew", pairs]:
            arguments = _named_arguments(c, pairs)
            return STEP, lambda f: ContinueAsNew(**arguments(f)).on_newest(), None
        case ["callback", slot, name, kind, timeout, heartbeat]:
            return (
                STEP,
                callback(name, c.maybe(timeout), c.maybe(heartbeat)),
                store_callback(slot, kind),
            )
        case ["sleep", value]:
            pause = expr(value)
            return STEP, lambda f: Sleep(pause(f)), None
        case ["until", value]:
            timestamp = expr(value)
            return STEP, lambda f: SleepUntil(timestamp(f)), None
        case ["log", value]:
            line = expr(value)
            return STEP, lambda f: Log(line(f)), None
        case ["await", _, source]:
            return STEP, *wait(c, source)
        case ["receive", slot, name, timeout, block]:
            return receive(c, slot, name, expr(timeout), block)
        case ["receive_where", slot, name, condition, timeout, block]:
            return FLOW, receive_where(c, slot, name, condition, timeout, block), None
        case _:
            raise damaged(f"statement {node[0]!r:.30}")


def store(slot: int) -> Callable[[Frame, Any], None]:
    """Return an ``accept`` closure that stores the result in a slot."""

    def accept(f: Frame, result: Any) -> None:
        f[slot] = result

    return accept


def _decode_into(
    c: Compiler, slot: int | None, kind: Node, what: str
) -> Callable[[Frame, Any], None]:
    """Return an ``accept`` closure that checks the result against its declared type, then stores it."""

    def accept(f: Frame, result: Any) -> None:
        try:
            value = c.decoder.value(result, kind, "result")
        except TypeMismatch as misfit:
            raise WorkflowFailed("BadResult", f"{what}: {misfit}") from None
        if slot is not None:
            f[slot] = value

    return accept


def positive(span: timedelta, what: str = "a timeout") -> timedelta:
    """Return ``span``, or fail with ``OutOfRange`` unless it is positive."""
    if span <= timedelta(0):
        raise WorkflowFailed("OutOfRange", f"{what} is longer than nothing")
    return span


# ------------------------------------------------------------------ checkpoints
def checkpoint(name: str, value: Pure) -> Pure:
    """Return the closure that records a checkpoint's initial value."""

    def step(f: Frame) -> Checkpoint[Any]:
        first = value(f)
        bounded(first)
        return Checkpoint(name, first, Any)

    return step


def set_cell(slot: int, value: Pure) -> Pure:
    """Return the closure that records a checkpoint's next value."""

    def step(f: Frame) -> Effect[Any]:
        following = value(f)
        bounded(following)
        effect: Effect[Any] = f[slot].set(following)
        return effect

    return step


# ------------------------------------------------------------------ activities
def compute(
    c: Compiler,
    slot: int | None,
    key: str | None,
    activity: str,
    args: Node,
    clauses: Node,
    undo: Node | None,
) -> Pure:
    """Return the closure that builds a `Compute`."""
    make_options = options(c, clauses)
    invoked = _invocation(c, activity, args)
    if undo is None:
        return lambda f: Compute.of(key, invoked(f), make_options(f))
    name, undo_args, undo_clauses = undo
    undo_invocation = _invocation(c, name, undo_args)
    undo_options = options(c, undo_clauses)
    reads_result = slot is not None and _reads(undo, slot)

    def step(f: Frame) -> Compute[Any]:
        # Snapshot the variables: the compensation may be built after the program has moved on.
        snapshot = fork_frame(f)

        def compensation(_result: Any) -> Compute[Any]:
            with ErrorBoundary(snapshot[0]):
                return Compute.of(None, undo_invocation(snapshot), undo_options(snapshot))

        def with_result(result: Any) -> Compute[Any]:
            assert slot is not None
            snapshot[slot] = result
            return compensation(None)

        compute = Compute.of(key, invoked(f), make_options(f))
        return compute.undone_by(with_result if reads_result else compensation)

    return step


def _reads(node: Any, slot: int) -> bool:
    """Return whether an IR node reads the variable in ``slot``."""
    if not isinstance(node, list):
        return False
    return node == ["local", slot] or any(_reads(part, slot) for part in node)


def _invocation(c: Compiler, activity: str, args: Node) -> Callable[[Frame], Invocation]:
    parts = [c.expr(arg) for arg in args]

    def make(f: Frame) -> Invocation:
        values = tuple([part(f) for part in parts])
        for value in values:
            bounded(value)
        return Invocation(activity, values, (), None, errors=c.errors.field_names)

    return make


def options(c: Compiler, clauses: Node) -> Callable[[Frame], Options]:
    """Return the closure that builds the options of a `Compute`."""
    policy, timeout, deadline, heartbeat, key, once, *limit = clauses
    parts = [c.maybe(one) for one in (timeout, deadline, heartbeat)]
    make_policy = _policy(c, policy)
    token = c.maybe(key)
    make_place = _place(c, *limit[0]) if limit else lambda _: None
    if policy is None and token is None and not once and not any(parts) and not limit:
        plain = Options()
        return lambda f: plain
    labels = ("a timeout", "a deadline", "a heartbeat")

    def make(f: Frame) -> Options:
        within, by, heartbeat_timeout = [
            None if part is None else positive(part(f), label)
            for part, label in zip(parts, labels, strict=True)
        ]
        idempotency_key = None if token is None else _idempotency_key(f, token(f))
        return Options(
            make_policy(f),
            within,
            by,
            heartbeat_timeout,
            once,
            idempotency_key,
            place=make_place(f),
        )

    return make


def _place(c: Compiler, queue: str, by: Node | None) -> Callable[[Frame], Place]:
    key = c.maybe(by)
    return lambda f: Place(queue) if key is None else Place(queue, _queue_key(f, key(f)))


def _queue_key(f: Frame, text: str) -> str:
    if text and f[0].shared.rules.keys_are_data:
        return queue_key(text)
    return _plain_key(text, "the key of a queue")


def _idempotency_key(f: Frame, text: str) -> str:
    if not f[0].shared.rules.keys_are_data:
        return _plain_key(text, "an idempotency key")
    try:
        return check_idempotency_key(text)
    except UsageError as error:
        raise WorkflowFailed("BadKey", str(error)) from None


def _plain_key(text: str, what: str) -> str:
    if not 1 <= len(text) <= KEY_MAX or "/" in text or not text.isprintable():
        raise WorkflowFailed("BadKey", f"{what} has 1 to {KEY_MAX} printable characters and no `/`")
    return text


def _policy(c: Compiler, policy: Node | None) -> Callable[[Frame], RetryPolicy]:
    if policy is None:
        return lambda f: ONCE
    attempts, first, longest, factor, jitter, only, *more = policy
    never = tuple(more[0]) if more else ()
    if first is None:
        fixed = RetryPolicy(
            attempts, factor_percent=factor, jitter_percent=jitter, only=tuple(only), never=never
        )
        return lambda f: fixed
    from_, to = c.expr(first), c.expr(longest)
    names = tuple(only)
    return lambda f: RetryPolicy(
        attempts,
        _require_type(from_(f), timedelta),
        _require_type(to(f), timedelta),
        factor,
        jitter,
        names,
        never,
    )


def _require_type(value: T, kind: type[T]) -> T:
    """Check a value's type now, so that it does not cause an error later, outside the program."""
    if type(value) is not kind:
        raise TypeError(f"{value!r:.40} is no {kind.__name__}")
    return value


# ------------------------------------------------------------------ children
def _call_within(
    key: str | None, name: str, call: Pure, accept_result: Callable[[Frame, Any], None], limit: Pure
) -> tuple[Pure, Callable[[Frame, Any], None]]:
    """Return the closures of a `call` with a timeout, which races the child against a timer."""

    def accept(f: Frame, won: Won[Any]) -> None:
        if won.index:
            raise WorkflowFailed("Timeout", f"workflow {name} did not end in time")
        accept_result(f, won.value)

    return lambda f: Race(key, call=call(f), after=Sleep(positive(limit(f)))), accept


def _named_arguments(c: Compiler, pairs: Node) -> Callable[[Frame], dict[str, Any]]:
    parts = [(name, c.expr(value)) for name, value in pairs]

    def make(f: Frame) -> dict[str, Any]:
        arguments = {name: part(f) for name, part in parts}
        bounded(arguments)
        return arguments

    return make


# ------------------------------------------------------------------ signals, updates, callbacks
def callback(name: str, timeout: Pure | None, heartbeat: Pure | None) -> Pure:
    """Return the closure that opens a callback."""

    def step(f: Frame) -> Callback[Any]:
        effect: Callback[Any] = Callback(name)
        if timeout is not None:
            effect = effect.timeout(positive(timeout(f)))
        if heartbeat is not None:
            effect = effect.heartbeat(positive(heartbeat(f), "a heartbeat"))
        return effect

    return step


def store_callback(slot: int, kind: Node) -> Callable[[Frame, Any], None]:
    """Return an ``accept`` closure that stores an open callback."""

    def accept(f: Frame, result: Pending[Any]) -> None:
        f[slot] = OpenCallback(result, kind)

    return accept


def wait(c: Compiler, source: Node) -> tuple[Pure, Callable[[Frame, Any], None] | None]:
    """Return the closure that waits for a signal, an update or a callback, and its ``accept`` closure."""
    match source:
        case ["signal", name, slot]:
            kind: Any = Payload(c.unit, "signal", name)
            return lambda f: ReceiveSignal(name, kind), None if slot is None else store(slot)
        case ["signal", name, slot, condition]:
            return _matching(c, name, slot, condition), store(slot)
        case ["update", name, slot, result]:
            return update(c, name, slot, c.maybe(result)), store(slot)
        case ["callback", place, slot]:
            return lambda f: f[place].pending.wait(), _accept_callback(c, place, slot)
        case _:
            raise AssertionError(f"decode admits no source {source!r:.40}")


def _accept_callback(c: Compiler, place: int, slot: int | None) -> Callable[[Frame, Any], None]:
    def accept(f: Frame, result: Any) -> None:
        waiting: OpenCallback = f[place]
        _decode_into(c, slot, waiting.kind, "callback")(f, result)

    return accept


def update(c: Compiler, name: str, slot: int, result: Pure | None) -> Pure:
    """Return the closure that receives an update. If computing the response fails, the update is rejected."""
    kind: Any = Payload(c.unit, "update", name)

    def step(f: Frame) -> Update[Any]:
        def handler(value: Any) -> Any:
            # Only the owner calls this, so it must not change the run's state.
            scratch = fork_frame(f)
            scratch[slot] = value
            if result is None:
                return None
            with ErrorBoundary(scratch[0]):
                return result(scratch)

        return Update(name, kind, handler)

    return step


def receive(
    c: Compiler, slot: int | None, name: str, within: Pure, block: Node | None
) -> tuple[int, Any, Any]:
    """Compile an `await` with a timeout, with or without an `else`."""
    accept = None if slot is None else store(slot)
    kind: Any = Payload(c.unit, "signal", name)

    def step(f: Frame) -> ReceiveSignal[Any]:
        return ReceiveSignal(name, kind).timeout(within(f))

    if block is None:
        return STEP, step, _or_timeout(name, accept)
    in_time, otherwise = c.instrument.way(0, nothing), c.instrument.way(1, c.flow(block))
    return FLOW, _receive_or(step, accept, in_time, otherwise), None


def _matching(
    c: Compiler, name: str, slot: int, condition: Node
) -> Callable[..., Generator[Effect[Any], Any, Any]]:
    """Return a generator function that receives signals until one meets the condition.

    With ``immediately``, it only considers signals that are already in the mailbox.
    """
    kind: Any = Payload(c.unit, "signal", name)
    test = c.expr(condition)

    def run(f: Frame, *, immediately: bool = False) -> Generator[Effect[Any], Any, Any]:
        while True:
            scratch = fork_frame(f)
            effect: ReceiveSignal[Any] = ReceiveSignal(name, kind)
            scratch[slot] = yield effect.timeout(timedelta(0)) if immediately else effect
            with ErrorBoundary(scratch[0]):
                if scratch[slot] is None or test(scratch):
                    return scratch[slot]

    return run


def receive_where(
    c: Compiler, slot: int, name: str, condition: Node, timeout: Node | None, block: Node | None
) -> Flow:
    """Compile an `await` with a condition. A single timer covers all the signals that it skips."""
    matching, within = _matching(c, name, slot, condition), c.maybe(timeout)
    accept, in_time, otherwise = _or_timeout(name, store(slot)), nothing, None
    if block is not None:
        accept, in_time = store(slot), c.instrument.way(0, nothing)
        otherwise = c.instrument.way(1, c.flow(block))

    def run(f: Frame) -> Steps:
        span = None if within is None else within(f)
        f[0].left = f[0].limit
        if span is None or span <= timedelta(0):
            result = yield from matching(f, immediately=span is not None)
        else:
            won = yield Race(None, signal=matching(f), after=Sleep(span))
            result = None if won.index else won.value
        accept(f, result)
        if result is None and otherwise is not None:
            signal: int | None = yield from otherwise(f)
            return signal
        in_time(f)
        return None

    return run


def _or_timeout(
    name: str, accept: Callable[[Frame, Any], None] | None
) -> Callable[[Frame, Any], None]:
    """Return an ``accept`` closure that fails with ``Timeout`` if no signal arrived in time."""

    def accept_result(f: Frame, result: Any) -> None:
        if result is None:
            raise WorkflowFailed("Timeout", f"no signal {name} came in time")
        if accept is not None:
            accept(f, result)

    return accept_result


def _receive_or(
    step: Callable[[Frame], ReceiveSignal[Any]],
    accept: Callable[[Frame, Any], None] | None,
    in_time: Pure,
    otherwise: Flow,
) -> Flow:
    """Return the flow of an `await` with an `else`."""

    def run(f: Frame) -> Steps:
        meter = f[0]
        effect = step(f)
        meter.left = meter.limit
        result = yield effect
        if accept is not None:
            accept(f, result)
        if result is None:
            return (yield from otherwise(f))
        in_time(f)
        return None

    return run
