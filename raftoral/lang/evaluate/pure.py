"""Compile the `.rwf` statements without effects to closures over a frame.

`.rwf` is Raftoral's workflow language, and an *effect* is a step that may wait, such as a call of an activity. Code
without effects needs no generator, and becomes a plain function of the frame: a `Pure`. For example, ``let n = 2 + 3``
becomes ``let(slot, value)``, where ``value`` is the `Pure` of ``2 + 3``.

A frame is a list: the fuel meter at index 0, then one slot per variable. A closure returns None to go on with the
next statement, or a jump code (`BREAK`, `CONTINUE`, `RETURN`, `GIVE`) that the enclosing statements act on.

The meter holds the fuel, a budget of operations between two effects, and the value of the last `return` or `give`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, TypeGuard

from raftoral.errors import Cancelled, WorkflowFailed
from raftoral.lang.definitions import EXPRESSION_ERRORS
from raftoral.lang.evaluate.errors import ResultMismatch, has_handler
from raftoral.lang.evaluate.expressions import items_of
from raftoral.lang.evaluate.frames import BREAK, CONTINUE, FUEL_EXHAUSTED, GIVE, RETURN, Frame, Pure
from raftoral.lang.evaluate.patterns import compile_pattern
from raftoral.replay.origins import origin_of

if TYPE_CHECKING:
    from collections.abc import Collection

    from raftoral.lang.ir import Node

# The attribute that marks an error from `fail` or `require`, so that `fail OutOfRange()` is not taken for a bug.
_DELIBERATE: Final = "_is_deliberate"


def failure(value: Any) -> BaseException:
    """Return the exception for the value of a `fail`, a string or an error. It is always a new object."""
    if type(value) is str:
        return WorkflowFailed("Failed", value)
    assert isinstance(value, WorkflowFailed)
    # `catch Cancelled` sees a cancellation as an error of that name. Raising it again must give a real cancellation.
    if value.name == "Cancelled":
        return Cancelled(value.message)
    error = WorkflowFailed(
        value.name,
        value.message,
        value.details,
        attempts=value.attempts,
        where=value.where,
        traceback=value.traceback,
        classes=value.classes,
    )
    vars(error)[_DELIBERATE] = True
    return error


def is_of_expression(error: BaseException) -> TypeGuard[WorkflowFailed]:
    """Return whether an error comes from an expression, such as a division by zero, and not from a step or `fail`."""
    return (
        isinstance(error, WorkflowFailed)
        and error.name in EXPRESSION_ERRORS
        # An error that comes from a step has an origin.
        and origin_of(error) is None
        and _DELIBERATE not in vars(error)
    )


def let(slot: int, value: Pure) -> Pure:
    """Return the closure of `let`, `var` and assignment."""

    def run(frame: Frame) -> None:
        frame[slot] = value(frame)

    return run


def return_(value: Pure) -> Pure:
    """Return the closure of `return`."""

    def run(frame: Frame) -> int:
        frame[0].result = value(frame)
        return RETURN

    return run


def fail(error: Pure) -> Pure:
    """Return the closure of `fail`."""

    def run(frame: Frame) -> None:
        raise failure(error(frame))

    return run


def require(condition: Pure, error: Pure) -> Pure:
    """Return the closure of `require`."""

    def run(frame: Frame) -> None:
        if not condition(frame):
            raise failure(error(frame))

    return run


def if_(arms: tuple[tuple[Pure, Pure], ...], otherwise: Pure) -> Pure:
    """Return the closure of an `if` or `match` without effects."""

    def run(frame: Frame) -> Any:
        for test, block in arms:
            if test(frame):
                return block(frame)
        return otherwise(frame)

    return run


def give(value: Pure) -> Pure:
    """Return the closure of `give`, which ends a concurrent branch with a value."""

    def run(frame: Frame) -> int:
        frame[0].result = value(frame)
        return GIVE

    return run


def for_(index: int | None, slot: int, source: Pure, body: Pure) -> Pure:
    """Return the closure of a `for` without effects. ``slot`` receives the item, ``index`` its position or key."""

    def run(frame: Frame) -> int | None:
        meter = frame[0]
        for number, item in items_of(source(frame)):
            meter.spend(1)
            if index is not None:
                frame[index] = number
            frame[slot] = item
            jump: int | None = body(frame)
            if jump == BREAK:
                break
            if jump is not None and jump != CONTINUE:
                return jump
        return None

    return run


def while_(condition: Pure, limit: Pure, body: Pure) -> Pure:
    """Return the closure of a `while` without effects."""

    def run(frame: Frame) -> int | None:
        meter = frame[0]
        iterations, maximum = 0, limit(frame)
        while condition(frame):
            if iterations >= maximum:
                raise loop_limit_error(maximum)
            iterations += 1
            meter.spend(1)
            jump: int | None = body(frame)
            if jump == BREAK:
                break
            if jump is not None and jump != CONTINUE:
                return jump
        return None

    return run


def loop_limit_error(maximum: int) -> WorkflowFailed:
    """Return the error for a loop that exceeds its iteration limit."""
    return WorkflowFailed("LoopLimit", f"the loop may turn {maximum} times and is not done")


def case(pattern: Node, slot: int, guard: Pure | None) -> Pure:
    """Return the test of one `match` case against the value in ``slot``. The guard sees the pattern's variables."""
    test = compile_pattern(pattern)
    if guard is None:
        return lambda frame: test(frame, frame[slot])
    return lambda frame: test(frame, frame[slot]) and guard(frame)


def is_bug(error: BaseException, raises: Collection[str]) -> bool:
    """Return whether an error is a bug, which blocks the run until its code is fixed, instead of failing it.

    An expression's error is no bug if the workflow declares it in ``raises``, or if it is on its way to a `catch`.
    """
    if not isinstance(error, WorkflowFailed):
        return not isinstance(error, Cancelled)
    # The result of another run does not fit its declared type, or the code has used up its fuel.
    if isinstance(error, ResultMismatch) or error.name == FUEL_EXHAUSTED:
        return True
    return is_of_expression(error) and not (error.name in raises or has_handler(error))
