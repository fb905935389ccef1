"""Compile statements without effects to closures over a frame."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftoral.errors import Cancelled, WorkflowFailed
from raftoral.lang.evaluate.expressions import items_of
from raftoral.lang.evaluate.frames import BREAK, CONTINUE, GIVE, RETURN, Frame, Pure
from raftoral.lang.evaluate.patterns import tester

if TYPE_CHECKING:
    from raftoral.lang.ir import Node


def failure(value: Any) -> BaseException:
    """Return the exception to raise for a value. It is always new, so it carries no old traceback."""
    if type(value) is str:
        return WorkflowFailed("Failed", value)
    assert isinstance(value, WorkflowFailed)
    if value.name == "Cancelled":
        return Cancelled(value.message)
    return WorkflowFailed(
        value.name,
        value.message,
        value.details,
        attempts=value.attempts,
        where=value.where,
        traceback=value.traceback,
        classes=value.classes,
    )


def let(slot: int, value: Pure) -> Pure:
    """Return the closure of `let`, `var` and assignment."""

    def run(f: Frame) -> None:
        f[slot] = value(f)

    return run


def return_(value: Pure) -> Pure:
    """Return the closure of `return`."""

    def run(f: Frame) -> int:
        f[0].result = value(f)
        return RETURN

    return run


def fail(error: Pure) -> Pure:
    """Return the closure of `fail`."""

    def run(f: Frame) -> None:
        raise failure(error(f))

    return run


def require(condition: Pure, error: Pure) -> Pure:
    """Return the closure of `require`."""

    def run(f: Frame) -> None:
        if not condition(f):
            raise failure(error(f))

    return run


def if_(arms: tuple[tuple[Pure, Pure], ...], otherwise: Pure) -> Pure:
    """Return the closure of an `if` or `match` without effects."""

    def run(f: Frame) -> Any:
        for test, block in arms:
            if test(f):
                return block(f)
        return otherwise(f)

    return run


def give(value: Pure) -> Pure:
    """Return the closure of `give`."""

    def run(f: Frame) -> int:
        f[0].result = value(f)
        return GIVE

    return run


def for_(index: int | None, slot: int, source: Pure, body: Pure) -> Pure:
    """Return the closure of a `for` without effects."""

    def run(f: Frame) -> int | None:
        meter = f[0]
        for number, item in items_of(source(f)):
            meter.spend(1)
            if index is not None:
                f[index] = number
            f[slot] = item
            signal: int | None = body(f)
            if signal == BREAK:
                break
            if signal is not None and signal != CONTINUE:
                return signal
        return None

    return run


def while_(condition: Pure, limit: Pure, body: Pure) -> Pure:
    """Return the closure of a `while` without effects."""

    def run(f: Frame) -> int | None:
        meter = f[0]
        iterations, maximum = 0, limit(f)
        while condition(f):
            if iterations >= maximum:
                raise loop_limit_error(maximum)
            iterations += 1
            meter.spend(1)
            signal: int | None = body(f)
            if signal == BREAK:
                break
            if signal is not None and signal != CONTINUE:
                return signal
        return None

    return run


def loop_limit_error(maximum: int) -> WorkflowFailed:
    """Return the error for a loop that exceeds its iteration limit."""
    return WorkflowFailed("LoopLimit", f"the loop may turn {maximum} times and is not done")


def case(pattern: Node, slot: int, guard: Pure | None) -> Pure:
    """Return the test for one case. The pattern's variables are bound before the guard is evaluated."""
    test = tester(pattern)
    if guard is None:
        return lambda f: test(f, f[slot])
    return lambda f: test(f, f[slot]) and guard(f)
