"""Compile blocks, and control-flow statements that contain effects, to generator functions over a frame."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftoral.errors import Cancelled, RaftoralError, WorkflowFailed
from raftoral.lang.evaluate.errors import Errors, handler_of
from raftoral.lang.evaluate.expressions import items_of
from raftoral.lang.evaluate.frames import (
    BREAK,
    CONTINUE,
    FLOW,
    PURE,
    STEP,
    Exhausted,
    Flow,
    Frame,
    Pure,
    Steps,
    is_uncatchable,
)
from raftoral.lang.evaluate.pure import loop_limit_error
from raftoral.replay.effects import current_scopes, scope
from raftoral.replay.effects.base import KEY_LENGTH_MAX
from raftoral.replay.effects.sagas import CancellationPoint
from raftoral.replay.failures import WHERE_MAX

if TYPE_CHECKING:
    from collections.abc import Sequence

ITERATION_KEY_MAX: Final = 150


class Lines(NamedTuple):
    """The source line of each statement in a workflow or function, by statement number. Empty if unknown."""

    path: str = ""
    lines: Sequence[int] = ()
    inside: str = ""

    def mark(self, error: WorkflowFailed, number: int) -> None:
        """Record on an error the innermost statement that raised it. An activity's error keeps its own origin."""
        if self.lines and self.path and not error.where and not error.attempts:
            error.where = f"{self.path}:{self.lines[number]}{self.inside}"[-WHERE_MAX:]


def as_flow(kind: int, run: Any) -> Flow:
    """Return the closure of a block as a generator function."""
    if kind == FLOW:
        flow: Flow = run
        return flow

    def pure(f: Frame) -> Steps:
        yield from ()  # Makes this a generator.
        signal: int | None = run(f)
        return signal

    return pure


def pure_block(steps: tuple[tuple[int, Pure], ...], lines: Lines, *, count: bool) -> Pure:
    """Return the closure of a block without effects. ``count`` tracks the position; functions do not."""
    if not count:

        def in_function(f: Frame) -> int | None:
            meter = f[0]
            for number, step in steps:
                meter.left -= 1
                if meter.left < 0:
                    raise Exhausted
                try:
                    signal: int | None = step(f)
                except WorkflowFailed as error:
                    lines.mark(error, number)
                    raise
                if signal is not None:
                    return signal
            return None

        return in_function

    def run(f: Frame) -> int | None:
        meter = f[0]
        for number, step in steps:
            meter.left -= 1
            if meter.left < 0:
                raise Exhausted
            meter.at = number
            try:
                signal: int | None = step(f)
            except WorkflowFailed as error:
                lines.mark(error, number)
                raise
            if signal is not None:
                return signal
        return None

    return run


def flow_block(steps: tuple[tuple[int, int, Any, Any], ...], lines: Lines) -> Flow:
    """Return the generator function of a block with effects."""

    def run(f: Frame) -> Steps:
        meter = f[0]
        for kind, number, step, accept in steps:
            meter.left -= 1
            if meter.left < 0:
                raise Exhausted
            meter.at = number
            try:
                if kind == STEP:
                    effect = step(f)
                    meter.left = meter.limit
                    result = yield effect
                    if accept is not None:
                        accept(f, result)
                    continue
                signal: int | None = step(f) if kind == PURE else (yield from step(f))
            except WorkflowFailed as error:
                lines.mark(error, number)
                raise
            if signal is not None:
                return signal
        return None

    return run


def if_flow(arms: tuple[tuple[Pure, Flow], ...], otherwise: Flow | None) -> Flow:
    """Return the generator function of an `if` or `match` with effects."""

    def run(f: Frame) -> Steps:
        for test, block in arms:
            if test(f):
                return (yield from block(f))
        if otherwise is not None:
            return (yield from otherwise(f))
        return None

    return run


def for_flow(
    stem: str, index: int | None, slot: int, source: Pure, by: Pure | None, body: Flow
) -> Flow:
    """Return the generator function of a `for` with effects. Each iteration has its own scope."""

    def run(f: Frame) -> Steps:
        meter = f[0]
        seen: set[str] = set()
        for number, (key, item) in enumerate(items_of(source(f))):
            meter.spend(1)
            if index is not None:
                f[index] = key
            f[slot] = item
            name = str(number) if by is None else iteration_key(by(f), seen, len(stem) + 2)
            with scope(f"{stem}[{name}]"):
                signal = yield from body(f)
            if signal == BREAK:
                break
            if signal is not None and signal != CONTINUE:
                return signal
        return None

    return run


def iteration_key(value: Any, seen: set[str], reserved: int = 0) -> str:
    """Convert the value of `by` to an iteration's key. Fails with ``BadKey`` if it is invalid or a duplicate.

    ``reserved`` is the number of other characters in the same path segment.
    """
    key = str(value)
    maximum = min(ITERATION_KEY_MAX, KEY_LENGTH_MAX - reserved)
    if not key or "/" in key or "]" in key or not key.isprintable() or len(key) > maximum:
        raise WorkflowFailed(
            "BadKey", f"a key has 1 to {maximum} printable characters, no `/` and no `]`"
        )
    if key in seen:
        raise WorkflowFailed("BadKey", f"two turns have the key {key!r:.60}")
    seen.add(key)
    return key


def while_flow(stem: str, condition: Pure, limit: Pure, body: Flow) -> Flow:
    """Return the generator function of a `while` with effects. Each iteration has its own scope."""

    def run(f: Frame) -> Steps:
        meter = f[0]
        iterations, maximum = 0, limit(f)
        while condition(f):
            if iterations >= maximum:
                raise loop_limit_error(maximum)
            meter.spend(1)
            with scope(f"{stem}[{iterations}]"):
                signal = yield from body(f)
            iterations += 1
            if signal == BREAK:
                break
            if signal is not None and signal != CONTINUE:
                return signal
        return None

    return run


def catching(
    body: Flow, handlers: tuple[tuple[frozenset[str], int | None, Flow], ...], errors: Errors
) -> Flow:
    """Return the generator function of a `try` with its `catch` blocks."""
    names = [each for each, _, _ in handlers]

    def run(f: Frame) -> Steps:
        original: BaseException
        try:
            return (yield from body(f))
        except WorkflowFailed as failed:
            original = failure = failed
        except Cancelled as stop:
            original, failure = stop, WorkflowFailed("Cancelled", stop.reason)
        if is_uncatchable(failure):
            raise original
        found = handler_of(failure, names)
        if found is None:
            raise original
        _, slot, handler = handlers[found[0]]
        if slot is not None:
            f[slot] = errors.caught(failure, found[1]) if f[0].shared.checks_errors else failure
        # Run the handler outside `except`, so that its errors have no implicit `__context__`.
        return (yield from handler(f))

    return run


def cleanup(block: Flow, *, unwinding: bool = True) -> Flow:
    """Return the generator function of a block that a cancellation does not interrupt.

    ``unwinding`` is whether it runs because of an error or a cancellation.
    """

    def run(f: Frame) -> Steps:
        scopes = current_scopes.get()
        scopes.cleanup += 1
        scopes.unwinding += unwinding
        try:
            return (yield from block(f))
        finally:
            scopes.cleanup -= 1
            scopes.unwinding -= unwinding

    return run


def finally_(body: Flow, final: Flow) -> Flow:
    """Return the generator function of a block with a `finally`."""
    after_success, after_error = cleanup(final, unwinding=False), cleanup(final)

    def run(f: Frame) -> Steps:
        meter = f[0]
        failure: BaseException
        try:
            signal = yield from body(f)
        except (RaftoralError, Cancelled) as failed:
            failure = failed
        else:
            result = meter.result
            yield from after_success(f)
            if current_scopes.get().cancel_deferred:
                yield CancellationPoint()
            meter.result = result
            return signal
        if is_uncatchable(failure):
            raise failure
        yield from after_error(f)
        raise failure

    return run
