"""Compile statements that yield a single effect.

Each statement becomes a closure that builds the effect, and optionally an ``accept`` closure that receives its
result.
"""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar

from raftoral.errors import UsageError, WorkflowFailed
from raftoral.lang.boundary import Misfit, Payload
from raftoral.lang.evaluate.expressions import nothing
from raftoral.lang.evaluate.frames import (
    FLOW,
    STEP,
    Sound,
    beside,
    bounded,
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


class Waiting(NamedTuple):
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
            made = _given(c, pairs)
            take = _decode_into(c, slot, c.results[name, version], f"workflow {name}")
            return STEP, lambda f: CallWorkflow(key, name, **made(f)).at(version), take
        case ["call_within", *call, timeout]:
            _, step, take = statement(c, ["call", call[0], None, *call[2:]])
            return STEP, *_call_within(call[1], call[2], step, take, expr(timeout))
        case ["now", slot, key]:
            return STEP, lambda f: Now(key), None if slot is None else store(slot)
        case ["start", slot, key, name, version, pairs, close]:
            made = _given(c, pairs)
            accept = None if slot is None else store(slot)
            return (
                STEP,
                lambda f: StartWorkflow(key, name, **made(f)).at(version).on_close(close),
                accept,
            )
        case ["restart", pairs]:
            made = _given(c, pairs)
            return STEP, lambda f: ContinueAsNew(**made(f)), None
        case ["renew", pairs]:
            made = _given(c, pairs)
            return STEP, lambda f: ContinueAsNew(**made(f)).on_newest(), None
        case ["callback", slot, name, kind, timeout, heartbeat]:
            return STEP, callback(name, c.maybe(timeout), c.maybe(heartbeat)), opened(slot, kind)
        case ["sleep", value]:
            pause = expr(value)
            return STEP, lambda f: Sleep(pause(f)), None
        case ["until", value]:
            moment = expr(value)
            return STEP, lambda f: SleepUntil(moment(f)), None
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

    def accept(f: Frame, answer: Any) -> None:
        f[slot] = answer

    return accept


def _decode_into(
    c: Compiler, slot: int | None, kind: Node, what: str
) -> Callable[[Frame, Any], None]:
    """Return an ``accept`` closure that checks the result against its declared type, then stores it."""

    def accept(f: Frame, answer: Any) -> None:
        try:
            value = c.decoder.value(answer, kind, "result")
        except Misfit as misfit:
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
    made = options(c, clauses)
    invoked = _invocation(c, activity, args)
    if undo is None:
        return lambda f: Compute.of(key, invoked(f), made(f))
    name, undo_args, undo_clauses = undo
    back = _invocation(c, name, undo_args)
    back_options = options(c, undo_clauses)
    reads_result = slot is not None and _reads(undo, slot)

    def step(f: Frame) -> Compute[Any]:
        # Snapshot the variables: the compensation may be built after the program has moved on.
        own = beside(f)

        def taken_back(_result: Any) -> Compute[Any]:
            with Sound(own[0]):
                return Compute.of(None, back(own), back_options(own))

        def with_result(result: Any) -> Compute[Any]:
            assert slot is not None
            own[slot] = result
            return taken_back(None)

        compute = Compute.of(key, invoked(f), made(f))
        return compute.undone_by(with_result if reads_result else taken_back)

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
    words = ("a timeout", "a deadline", "a heartbeat")

    def make(f: Frame) -> Options:
        within, by, silence = [
            None if part is None else positive(part(f), word)
            for part, word in zip(parts, words, strict=True)
        ]
        own = None if token is None else _idempotency_key(f, token(f))
        return Options(make_policy(f), within, by, silence, once, own, place=make_place(f))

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
        attempts, _is(from_(f), timedelta), _is(to(f), timedelta), factor, jitter, names, never
    )


def _is(value: T, kind: type[T]) -> T:
    """Check a value's type now, so that it does not cause an error later, outside the program."""
    if type(value) is not kind:
        raise TypeError(f"{value!r:.40} is no {kind.__name__}")
    return value


# ------------------------------------------------------------------ children
def _call_within(
    key: str | None, name: str, call: Pure, take: Callable[[Frame, Any], None], limit: Pure
) -> tuple[Pure, Callable[[Frame, Any], None]]:
    """Return the closures of a `call` with a timeout, which races the child against a timer."""

    def accept(f: Frame, won: Won[Any]) -> None:
        if won.index:
            raise WorkflowFailed("Timeout", f"workflow {name} did not end in time")
        take(f, won.value)

    return lambda f: Race(key, call=call(f), after=Sleep(positive(limit(f)))), accept


def _given(c: Compiler, pairs: Node) -> Callable[[Frame], dict[str, Any]]:
    parts = [(name, c.expr(value)) for name, value in pairs]

    def make(f: Frame) -> dict[str, Any]:
        given = {name: part(f) for name, part in parts}
        bounded(given)
        return given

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


def opened(slot: int, kind: Node) -> Callable[[Frame, Any], None]:
    """Return an ``accept`` closure that stores an open callback."""

    def accept(f: Frame, answer: Pending[Any]) -> None:
        f[slot] = Waiting(answer, kind)

    return accept


def wait(c: Compiler, source: Node) -> tuple[Pure, Callable[[Frame, Any], None] | None]:
    """Return the closure that waits for a signal, an update or a callback, and its ``accept`` closure."""
    match source:
        case ["signal", name, slot]:
            kind: Any = Payload(c.unit, "signal", name)
            return lambda f: ReceiveSignal(name, kind), None if slot is None else store(slot)
        case ["signal", name, slot, condition]:
            return _matching(c, name, slot, condition), store(slot)
        case ["update", name, slot, answer]:
            return update(c, name, slot, c.maybe(answer)), store(slot)
        case ["callback", place, slot]:
            return lambda f: f[place].pending.wait(), _completed(c, place, slot)
        case _:
            raise AssertionError(f"decode admits no source {source!r:.40}")


def _completed(c: Compiler, place: int, slot: int | None) -> Callable[[Frame, Any], None]:
    def accept(f: Frame, answer: Any) -> None:
        waiting: Waiting = f[place]
        _decode_into(c, slot, waiting.kind, "callback")(f, answer)

    return accept


def update(c: Compiler, name: str, slot: int, answer: Pure | None) -> Pure:
    """Return the closure that receives an update. If computing the response fails, the update is rejected."""
    kind: Any = Payload(c.unit, "update", name)

    def step(f: Frame) -> Update[Any]:
        def handler(value: Any) -> Any:
            # Only the owner calls this, so it must not change the run's state.
            own = beside(f)
            own[slot] = value
            if answer is None:
                return None
            with Sound(own[0]):
                return answer(own)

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
    in_time, otherwise = c.noting.way(0, nothing), c.noting.way(1, c.flow(block))
    return FLOW, _receive_or(step, accept, in_time, otherwise), None


def _matching(
    c: Compiler, name: str, slot: int, condition: Node
) -> Callable[..., Generator[Effect[Any], Any, Any]]:
    """Return a generator function that receives signals until one meets the condition.

    With ``at_once``, it only considers signals that are already in the mailbox.
    """
    kind: Any = Payload(c.unit, "signal", name)
    holds = c.expr(condition)

    def run(f: Frame, *, at_once: bool = False) -> Generator[Effect[Any], Any, Any]:
        while True:
            own = beside(f)
            effect: ReceiveSignal[Any] = ReceiveSignal(name, kind)
            own[slot] = yield effect.timeout(timedelta(0)) if at_once else effect
            with Sound(own[0]):
                if own[slot] is None or holds(own):
                    return own[slot]

    return run


def receive_where(
    c: Compiler, slot: int, name: str, condition: Node, timeout: Node | None, block: Node | None
) -> Flow:
    """Compile an `await` with a condition. A single timer covers all the signals that it skips."""
    matching, within = _matching(c, name, slot, condition), c.maybe(timeout)
    accept, in_time, otherwise = _or_timeout(name, store(slot)), nothing, None
    if block is not None:
        accept, in_time = store(slot), c.noting.way(0, nothing)
        otherwise = c.noting.way(1, c.flow(block))

    def run(f: Frame) -> Steps:
        span = None if within is None else within(f)
        f[0].left = f[0].limit
        if span is None or span <= timedelta(0):
            answer = yield from matching(f, at_once=span is not None)
        else:
            won = yield Race(None, signal=matching(f), after=Sleep(span))
            answer = None if won.index else won.value
        accept(f, answer)
        if answer is None and otherwise is not None:
            signal: int | None = yield from otherwise(f)
            return signal
        in_time(f)
        return None

    return run


def _or_timeout(
    name: str, accept: Callable[[Frame, Any], None] | None
) -> Callable[[Frame, Any], None]:
    """Return an ``accept`` closure that fails with ``Timeout`` if no signal arrived in time."""

    def take(f: Frame, answer: Any) -> None:
        if answer is None:
            raise WorkflowFailed("Timeout", f"no signal {name} came in time")
        if accept is not None:
            accept(f, answer)

    return take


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
        answer = yield effect
        if accept is not None:
            accept(f, answer)
        if answer is None:
            return (yield from otherwise(f))
        in_time(f)
        return None

    return run
