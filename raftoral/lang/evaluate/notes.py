"""Coverage instrumentation for `.rwf`: record the statements that runs reach, and the branches that they take.

A program is compiled to closures over a *frame*, the list of its variables. With coverage on, the compiler wraps these
closures in ones that also write to a `Notes`. With coverage off, nothing is wrapped, so it costs nothing.

Statements are numbered in source order. A *branch* here is one of the ways through a statement: for ``if c { ... } else
{ ... }``, branch 0 is the first block and branch 1 the `else`. `raftoral.lang.branches` lists them in the same order.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, ClassVar

if TYPE_CHECKING:
    from raftoral.lang.evaluate.frames import Flow, Frame, Pure, Steps


@dataclass(slots=True)
class Notes:
    """Coverage data: the statement numbers ``reached``, and the (statement, branch) pairs ``taken``.

    Its methods are hooks that the compiler calls; a subclass can override them to observe more.
    """

    counts_ways: ClassVar[bool] = True
    """Whether to record if a `while` loop is entered, which evaluates its condition one more time."""

    reached: set[int] = field(default_factory=set)
    taken: set[tuple[int, int]] = field(default_factory=set)

    def statement(self, number: int, run: Any, accept: Any) -> tuple[Any, Any]:
        """Return a statement's closures, instrumented to record that it was reached.

        ``run`` executes the statement, and ``accept``, if not None, receives the result of its effect.
        """

        def recording(frame: Frame) -> Any:
            self.reached.add(number)
            return run(frame)

        return recording, accept

    def function(self, index: int) -> Notes | None:
        """Return the `Notes` for the program's function number ``index``, or None to leave it uninstrumented."""
        return None

    def called(self, body: Pure) -> Pure:
        """Hook for wrapping the body of the function that these notes belong to."""
        return body


class Instrumentation:
    """Instruments the closures of one statement. Without ``notes``, it returns them unchanged."""

    __slots__ = ("_notes", "_number")

    def __init__(self, notes: Notes | None, number: int) -> None:
        self._notes = notes
        self._number = number

    def __bool__(self) -> bool:
        """Return whether instrumentation is on."""
        return self._notes is not None

    def reached(self, run: Any, accept: Any) -> tuple[Any, Any]:
        """Instrument the statement's own closures; see `Notes.statement`."""
        if self._notes is None:
            return run, accept
        return self._notes.statement(self._number, run, accept)

    def record_branch(self, branch: int, run: Any) -> Any:
        """Wrap the closure of a block to record that its branch was taken."""
        if self._notes is None:
            return run
        seen, taken = self._notes.taken, (self._number, branch)

        def recording(*given: Any) -> Any:
            seen.add(taken)
            return run(*given)

        return recording

    def record_condition(self, test: Pure) -> Pure:
        """Wrap an expression to record branch 0 if its value is truthy, otherwise branch 1."""
        if self._notes is None:
            return test
        seen, number = self._notes.taken, self._number

        def recording(frame: Frame) -> Any:
            value = test(frame)
            seen.add((number, 0 if value else 1))
            return value

        return recording

    def record_loop_entry(self, test: Pure, run: Any) -> Any:
        """Wrap the closure of a loop to record its condition before the first iteration."""
        if self._notes is None or not self._notes.counts_ways:
            return run
        first = self.record_condition(test)

        def recording(frame: Frame) -> Any:
            # `frame[0].left` is the run's remaining budget of operations. The test is pure, so evaluating it a second
            # time changes only that budget. Restore it.
            fuel = frame[0].left
            first(frame)
            frame[0].left = fuel
            return run(frame)

        return recording

    def record_success(self, branch: int, flow: Flow) -> Flow:
        """Wrap a block's generator function to record ``branch`` if it finishes without a failure."""
        if self._notes is None:
            return flow
        seen, taken = self._notes.taken, (self._number, branch)

        def recording(frame: Frame) -> Steps:
            jump = yield from flow(frame)
            seen.add(taken)
            return jump

        return recording
