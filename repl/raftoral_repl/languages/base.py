"""The debugger's language-independent interface to workflow code, implemented by `rwf` and `python`.

A workflow is written in Python or in ``.rwf``, Raftoral's own language. The debugger's commands work with either one
through `Code`. For example, `print total` calls `Code.evaluate` and `Code.text`, and `answer`, which gives a pending
step its result, calls `Code.evaluate_result`. While a history is replayed, the code reports each statement to a
`Listener`, which records the *stops*: the points where the debugger can pause.

A ``wait`` is a pending step. A value's *stored form* is its representation in a history, and `Typed` pairs a value with
its type. A *checkpoint* is a replicated variable of a workflow.

`split_arguments` splits an argument list that the user has typed, in the notation of either language.
"""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from contextlib import nullcontext
from dataclasses import dataclass
from itertools import pairwise
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol

from raftoral.errors import UsageError
from raftoral.replay.display.text import TEXT_MAX

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence
    from contextlib import AbstractContextManager

    from raftoral.lang.inspecting import Typed
    from raftoral.registry.definition import Definition
    from raftoral.replay.display.notation import Notation
    from raftoral.replay.history import Event, RunStarted
    from raftoral.replay.scheduler import Begin
    from raftoral.replay.waits import SignalWait, UpdateWait, Wait
    from raftoral.values import Value

VALUE_WIDTH: Final = 80
"""Number of characters of each value that a stop keeps."""
NO_NAMES: Final[Mapping[str, Typed]] = MappingProxyType({})
# A whole string literal in double or single quotes, or else one character. So a comma or a bracket inside a string is
# no token.
_TOKEN: Final = re.compile(r""""(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])*'|[^"]""", re.DOTALL)
# A string in double quotes that has a "{" directly before a name.
_INTERPOLATION: Final = re.compile(r'".*\{\w')
# `name: value` or `name=value`, but not the comparison `name == value`.
_NAMED_ARGUMENT: Final = re.compile(r"(?P<name>\w+)\s*[:=](?!=)\s*(?P<value>.*)", re.DOTALL)


class Scope(NamedTuple):
    """Where an expression is evaluated: in a running ``frame`` of ``code``, whose class depends on the language.

    ``names`` has the user's own values. A variable or a definition of the code hides one of them.
    """

    code: Code
    frame: Any
    names: Mapping[str, Typed] = NO_NAMES


@dataclass(slots=True, eq=False)
class Frame:
    """A stack frame: the workflow, one of its branches, or a function call. ``last`` is its latest stop.

    A branch is named by its path. In Python, it also has the name of the ``function`` that it runs.
    """

    name: str
    parent: Frame | None
    # An index into the list of stops, or -1 before the frame's first one.
    last: int = -1
    function: str = ""

    def chain(self) -> Iterator[Frame]:
        """Yield this frame, then the enclosing frames from the inside out."""
        frame: Frame | None = self
        while frame is not None:
            yield frame
            frame = frame.parent


class Listener(Protocol):
    """Receives callbacks from running code.

    A ``scope`` here is the ``frame`` of a `Scope`.
    """

    running: Frame | None
    """The branch that is running; None while reporting is off."""

    def statement(self, frame: Frame, file: str, line: int, scope: Any, column: int = 0) -> None:
        """Report that a statement is about to run."""
        ...

    def calls(self, name: str) -> Frame | None:
        """Return a frame for a call of a pure function, or None if the call should not be traced."""
        ...

    def set_frame(self, frame: Frame) -> None:
        """Report that a function has returned, so the running branch is back in ``frame``."""
        ...

    def raised(self, error: BaseException, frame: Frame | None = None) -> None:
        """Report an error raised by the last statement of ``frame`` (default: of the running branch)."""
        ...


class Code(ABC):
    """One version of a workflow. ``file`` and ``line`` locate its definition.

    Methods that take source text raise `RaftoralError` if the text is invalid or its evaluation fails.
    """

    definition: Definition
    notation: Notation
    """Formats the stored values of its runs."""
    file: str
    line: int
    test_id: str
    """The run id that tests use. Runs started in the debugger use it too, so that a recorded test sees the same id."""
    name_separator: str
    """The separator between an argument's name and its value."""

    @abstractmethod
    def begin(self, listener: Listener | None = None) -> Begin:
        """Return the function that starts a run. Its statements are reported only inside `tracing`."""

    def tracing(self, listener: Listener) -> AbstractContextManager[None]:
        """Return a context manager within which running code reports to ``listener``."""
        return nullcontext()

    @abstractmethod
    def lines(self, file: str) -> Sequence[str]:
        """Return the source lines of a file; empty if it cannot be read."""

    @abstractmethod
    def sibling(self, name: str, version: int) -> Code | None:
        """Return another workflow of the same file or application, or None. Version 0 means the newest."""

    def importable(self) -> list[str]:
        """Return the workflows of imported files that `mock NAME real` can run."""
        return []

    def imported(self, name: str, version: int) -> Code | None:
        """Return a version of an `importable` workflow, or None."""
        return None

    # -------------------------------------------------------------- inputs, signals and results
    @abstractmethod
    def encode_message(self, noun: str, name: str, payload: Value) -> Value:
        """Validate a signal or an update as a node does, and return its stored payload."""

    @abstractmethod
    def inputs(self) -> dict[str, str]:
        """Return the names and types of the workflow's parameters."""

    @abstractmethod
    def arguments(self, text: str, scope: Scope, old: Mapping[str, Typed] = NO_NAMES) -> object:
        """Evaluate the argument list of a call, and return an input for `encode_input`. ``old`` has defaults."""

    @abstractmethod
    def given(self, started: RunStarted) -> dict[str, Typed]:
        """Return the arguments of a run."""

    @abstractmethod
    def encode_input(self, value: object) -> Value:
        """Validate an input as a node does, and return its stored form."""

    def check_typed_input(self, value: object, stored: Value) -> None:  # noqa: B027
        """Apply the stricter checks for an input that the user has typed, such as for unknown fields.

        ``stored`` is the result of `encode_input` for ``value``.
        """

    @abstractmethod
    def validate_start_input(self, started: RunStarted) -> Value:
        """Return the stored input of a run that started on other code. Raises if this code rejects it."""

    @abstractmethod
    def message_fields(self, wait: SignalWait | UpdateWait) -> dict[str, str]:
        """Return the field names and types of a signal or update. A single value has the empty name."""

    @abstractmethod
    def result_text(self, wait: Wait) -> str:
        """Return the name of a step's result type."""

    @abstractmethod
    def example(self, wait: Wait) -> str | None:
        """Return sample source for a step's result, or for the arguments of its signal or update.

        Returns None if no valid sample is known.
        """

    @abstractmethod
    def mock(self, name: str, text: str, scope: Scope) -> object:
        """Evaluate an expression as the mocked result of the activity or workflow ``name``."""

    @abstractmethod
    def mock_outcome(self, wait: Wait, mock: Any) -> Value | BaseException:
        """Return the outcome of a mocked step. ``mock`` is a result of the method `mock`, or an error."""

    def exception(self, text: str, scope: Scope) -> Exception | None:
        """Return an instance of the exception class that ``text`` names, or None if it names none."""
        return None

    def accepts(self, wait: Wait, event: Event) -> bool:
        """Return whether a recorded result or payload has the type that this code declares."""
        return True

    def call_text(self, name: str, fields: dict[str, str]) -> str:
        """Format a call with types in place of its arguments."""
        inner = (
            f"{key}{self.name_separator}{kind}" if key else kind for key, kind in fields.items()
        )
        return f"{name}({', '.join(inner)})"

    # -------------------------------------------------------------- expressions
    @abstractmethod
    def empty_scope(self, names: Mapping[str, Typed] = NO_NAMES) -> Scope:
        """Return a scope without variables, for use when no run is open."""

    @abstractmethod
    def callables(self) -> list[str]:
        """Return the functions, activities and workflows that a breakpoint can name even if no run calls them."""

    def callee_name(self, written: str) -> str:
        """Return the name that histories have for an activity or workflow, given the one in this code."""
        return written

    @abstractmethod
    def mockable(self) -> list[str]:
        """Return the activities and workflows that this workflow may call."""

    @abstractmethod
    def variables(self, frame: Any) -> dict[str, Typed]:
        """Return the variables of a running frame. A checkpoint is represented by its value."""

    @abstractmethod
    def evaluate(self, text: str, scope: Scope) -> Typed:
        """Return the value of an expression.

        Here and in the methods below, ``scope`` may be that of another workflow, even one in the other language.
        """

    def _evaluate_foreign(self, text: str, scope: Scope, own: Callable[[Scope], Typed]) -> Typed:
        """Evaluate an expression that is meant for this code, while the prompt is in the ``scope`` of other code.

        Suppose that the debugger is paused in a parent workflow, and the user types an expression for its child, which
        is this code. It may use the parent's variables, so it is tried in the parent first. It may instead use the
        child's types. So if it is invalid in the parent, ``own`` evaluates it in the child, without variables.
        """
        try:
            return scope.code.evaluate(text, scope)
        except UsageError as error:
            is_python_from_rwf = (
                scope.code.definition.kind == "rwf" and self.definition.kind == "python"
            )
            if is_python_from_rwf and _has_interpolation(text):
                # In `.rwf`, the string "{totl}" inserts a variable, and fails if there is none of that name. Python
                # would accept it as plain text, and so hide the typo.
                raise
            try:
                return own(self.empty_scope(scope.names))
            except UsageError as other:
                # It is invalid in both. Report both errors, unless they are the same.
                if str(other) == str(error):
                    raise
                raise UsageError(f"{error}; and in {self.definition.name}: {other}") from None

    @abstractmethod
    def evaluate_result(self, text: str, scope: Scope, wait: Wait) -> Value:
        """Evaluate an expression as the result of a step, check its type, and return its stored form."""

    @abstractmethod
    def received(self, wait: Wait, stored: Value) -> Typed:
        """Return a stored result or payload of a step as the code receives it."""

    @abstractmethod
    def payload(
        self, name: str, arguments: str, scope: Scope, noun: str = "signal", old: Value = None
    ) -> Value:
        """Return the stored payload of the signal or update ``name(arguments)``.

        ``noun`` is "signal" or "update". The fields that are not named keep their values from ``old``.
        """

    @abstractmethod
    def names(self) -> list[str]:
        """Return the names other than variables that expressions can use."""

    def defines(self, name: str) -> bool:
        """Return whether a definition has this name, and so hides a value of `Scope.names`."""
        return name in self.names()

    # -------------------------------------------------------------- values
    @abstractmethod
    def parts(self, typed: Typed) -> Iterator[tuple[str, Typed]]:
        """Yield the fields or items of a value."""

    @abstractmethod
    def fragments(self, typed: Typed) -> Iterator[str]:
        """Format a value lazily, yielding fragments of its text."""

    @abstractmethod
    def type_of(self, typed: Typed) -> str:
        """Return the name of a value's type."""

    def is_mutable(self, value: object) -> bool:
        """Return whether a value may be mutated in place."""
        return False

    def text(self, typed: Typed, columns: int = TEXT_MAX) -> str:
        """Format a value in the workflow's language. Formatting stops after ``columns`` characters."""
        text = ""
        for fragment in self.fragments(typed):
            text += fragment
            if len(text) > columns:
                # The number of items is added if the text is that of a plain list, dict or set, which starts with a
                # bracket.
                is_collection = text[0] in "[{" and isinstance(typed.value, list | dict | set)
                size = f" ({len(typed.value):,} items)" if is_collection else ""
                return f"{text[:columns]}...{size}"
        return text


def _has_interpolation(text: str) -> bool:
    """Return whether an expression has a string such as ``"{name}"``, other than an f-string."""
    for token in _TOKEN.finditer(text):
        has_f_prefix = text.endswith("f", 0, token.start())
        if not has_f_prefix and _INTERPOLATION.match(token.group()):
            return True
    return False


def split_arguments(text: str) -> Iterator[tuple[str, str]]:
    """Yield the name and the expression of each argument in a list. A positional one has the empty name."""
    # An argument lies between two `cuts`: the commas outside brackets and strings, and the two ends of the text. The
    # first cut is at -1, as if a comma preceded the text.
    depth, cuts = 0, [-1]
    for token in _TOKEN.finditer(text):
        symbol = token.group()
        if symbol in "([{":
            depth += 1
        elif symbol in ")]}":
            depth -= 1
        elif symbol == "," and not depth:
            cuts.append(token.start())
    # A trailing comma starts no further argument.
    if text[cuts[-1] + 1 :].strip():
        cuts.append(len(text))
    for start, end in pairwise(cuts):
        argument = text[start + 1 : end].strip()
        named = _NAMED_ARGUMENT.fullmatch(argument)
        yield (named["name"], named["value"]) if named else ("", argument)
