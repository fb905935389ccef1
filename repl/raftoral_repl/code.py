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
    from raftoral.replay.history import Event, RunStarted
    from raftoral.replay.scheduler import Begin
    from raftoral.replay.waits import ChildWait, ComputeWait, SignalWait, UpdateWait, Wait
    from raftoral.values import Value

BRIEF: Final = 80
"""How many characters of a value are kept for each statement."""


@dataclass(slots=True, eq=False)
class Frame:
    """The workflow, one of its branches, or a call of a function. ``last`` is its newest stop so far."""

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

    def calls(self, name: str) -> Frame | None:
        """Return the frame for a call of a pure function; None if it is not to be followed."""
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
    test_id: str
    """The id of a run in a test. A local run has it too, so that its recorded test sees the same."""
    names_with: str
    """What stands between the name of an argument and its value."""

    @abstractmethod
    def begin(self, listener: Listener | None = None) -> Begin:
        """Return what starts a run; its statements are reported inside of `listening`."""

    def listening(self, listener: Listener) -> AbstractContextManager[None]:
        """Return a context inside of which running code is followed."""
        return nullcontext()

    @abstractmethod
    def lines(self, file: str) -> Sequence[str]:
        """Return the source of a file; nothing if it cannot be read."""

    @abstractmethod
    def sibling(self, name: str, version: int) -> Code | None:
        """Return another workflow of the same file or application; version 0 is its newest."""

    # -------------------------------------------------------------- what a run is given
    @abstractmethod
    def inputs(self) -> dict[str, str]:
        """Return the names and types of the workflow's parameters."""

    @abstractmethod
    def arguments(self, text: str) -> object:
        """Return the input that the arguments of a call give, for `stored_input`."""

    @abstractmethod
    def stored_input(self, given: object) -> Value:
        """Return an input as a node stores it, after the same checks."""

    @abstractmethod
    def checked_start(self, started: RunStarted) -> Value:
        """Return the stored input of a run of other code, if this code takes it."""

    @abstractmethod
    def mail_fields(self, wait: SignalWait | UpdateWait) -> dict[str, str]:
        """Return names and types of what a signal or update carries; a single value has no name."""

    @abstractmethod
    def result_text(self, wait: Wait) -> str:
        """Return the name of the type that a step waits for."""

    @abstractmethod
    def mock(self, name: str, text: str, scope: Any) -> object:
        """Return the value of an expression as the result of each call of an activity or workflow."""

    @abstractmethod
    def mocked(self, wait: ComputeWait | ChildWait, mock: Any) -> Value | BaseException:
        """Return the outcome of a step that `mock`, or an error, stands in for."""

    def accepts(self, wait: Wait, event: Event) -> bool:
        """Return whether a recorded result or payload has the type that this code declares."""
        return True

    def call_text(self, name: str, fields: dict[str, str]) -> str:
        """Return a call with types in the places of its arguments."""
        inner = (f"{key}{self.names_with * bool(key)}{kind}" for key, kind in fields.items())
        return f"{name}({', '.join(inner)})"

    # -------------------------------------------------------------- expressions
    @abstractmethod
    def outside(self) -> Any:
        """Return a scope without variables, for when there is no run."""

    @abstractmethod
    def callables(self) -> list[str]:
        """Return the functions, activities and workflows that a breakpoint can name before a run calls them."""

    @abstractmethod
    def mockable(self) -> list[str]:
        """Return the activities and workflows that it may call."""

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
    def payload(self, name: str, arguments: str, scope: Any, noun: str = "signal") -> Value:
        """Return the stored payload of the signal or update ``name(arguments)``."""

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
