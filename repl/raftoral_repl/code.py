"""What the debugger needs of a workflow's code. `rwf` and `python` provide it; the rest knows no difference."""

from __future__ import annotations

from abc import ABC, abstractmethod
from contextlib import nullcontext
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, Protocol

from raftoral.replay.text import TEXT_MAX

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from contextlib import AbstractContextManager

    from raftoral.lang.inspecting import Typed
    from raftoral.registry.definition import Definition
    from raftoral.replay.advancing import Begin
    from raftoral.replay.waits import Wait
    from raftoral.values import Value

BRIEF: Final = 80
"""How many characters of a value are kept for each statement."""


@dataclass(slots=True, eq=False)
class Frame:
    """The workflow, one of its branches, or a call of a Python function. ``last`` is its newest stop so far."""

    name: str
    parent: Frame | None
    last: int = -1

    def chain(self) -> Iterator[Frame]:
        """Yield this frame, and then those that it is inside of."""
        frame: Frame | None = self
        while frame is not None:
            yield frame
            frame = frame.parent


class Listener(Protocol):
    """Follows code while it runs. A *scope* is whatever that code needs to evaluate expressions at that moment."""

    running: Frame | None
    """The branch that runs now; None while nothing is to be reported."""

    def statement(self, frame: Frame, file: str, line: int, scope: Any, column: int = 0) -> None:
        """Note that a statement is about to run."""
        ...

    def stands_in(self, frame: Frame) -> None:
        """Note that the running branch is back in a frame, because a function has returned."""
        ...

    def raised(self, error: BaseException, frame: Frame | None = None) -> None:
        """Note that the last statement of a frame, or else of the running branch, raises an error."""
        ...


class Code(ABC):
    """One version of a workflow. ``file`` and ``line`` are those of its head.

    Methods that take a text raise `RaftoralError` if it is wrong, or fails.
    """

    definition: Definition
    file: str
    line: int

    @abstractmethod
    def begin(self, listener: Listener | None = None) -> Begin:
        """Return what starts a run; its statements are reported inside of `listening`."""

    def listening(self, listener: Listener) -> AbstractContextManager[None]:
        """Return a context inside of which running code is followed."""
        return nullcontext()

    @abstractmethod
    def lines(self, file: str) -> Sequence[str]:
        """Return the source of a file; nothing if it cannot be read."""

    # -------------------------------------------------------------- expressions
    @abstractmethod
    def variables(self, scope: Any) -> dict[str, Typed]:
        """Return the variables that are in sight; a checkpoint has its value."""

    @abstractmethod
    def evaluate(self, text: str, scope: Any) -> Typed:
        """Return the value of an expression."""

    @abstractmethod
    def answer(self, text: str, scope: Any, wait: Wait) -> Value:
        """Return the value of an expression as the stored answer to a step, which it must fit."""

    @abstractmethod
    def payload(self, signal: str, arguments: str, scope: Any) -> Value:
        """Return the stored payload of ``signal(arguments)``."""

    @abstractmethod
    def names(self) -> list[str]:
        """Return what expressions can name beside variables."""

    # -------------------------------------------------------------- values
    @abstractmethod
    def parts(self, whole: Typed) -> Iterator[tuple[str, Typed]]:
        """Yield the fields or items of a value."""

    @abstractmethod
    def pieces(self, whole: Typed) -> Iterator[str]:
        """Yield the text of a value piece by piece."""

    @abstractmethod
    def type_of(self, whole: Typed) -> str:
        """Return the name of a value's type."""

    def may_change(self, value: object) -> bool:
        """Return whether the same object may have other contents later."""
        return False

    def text(self, whole: Typed, columns: int = TEXT_MAX) -> str:
        """Return a value as its language writes it. What lies behind ``columns`` is not looked at."""
        text = ""
        for piece in self.pieces(whole):
            text += piece
            if len(text) > columns:
                is_listed = text[0] in "[{" and isinstance(whole.value, list | dict | set)
                return f"{text[:columns]}...{f' ({len(whole.value):,} items)' if is_listed else ''}"
        return text
