"""`.rwf` code for the debugger: the evaluator reports each statement, and a scope is its frame."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftoral.errors import Cancelled, UsageError, WorkflowFailed
from raftoral.lang import boundary, types
from raftoral.lang.evaluate.notes import Notes
from raftoral.lang.evaluate.program import Program
from raftoral.lang.evaluate.run import begin
from raftoral.lang.imports import bundled
from raftoral.registry.definition import Definition
from raftoral.replay.waits import ChildWait, ComputeWait, SignalWait, UpdateWait
from raftoral_repl.code import Code

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from raftoral.lang.inspecting import Inspector, Typed
    from raftoral.replay.advancing import Begin
    from raftoral.replay.waits import Wait
    from raftoral.values import Value
    from raftoral_repl.code import Listener


class RwfCode(Code):
    """A workflow of a `.rwf` text; see `Code` for the methods."""

    def __init__(self, inspector: Inspector) -> None:
        self.inspector = inspector
        unit, source = inspector.unit, inspector.source
        whole = bundled(source, inspector.imported)
        self.definition = Definition(
            unit.name, unit.version, "rwf", unit.meaning_hash(), "", whole, unit.encode()
        )
        self.file, self.line = source.path, source.place(inspector.workflow.node.span.start)[0]
        self._lines = source.text.removesuffix("\n").split("\n")

    def begin(self, listener: Listener | None = None) -> Begin:
        program = Program(
            self.inspector.unit, None if listener is None else _Reporting(self, listener)
        )
        return lambda started: begin(program, started.input, started)

    def lines(self, file: str) -> Sequence[str]:
        return self._lines

    def variables(self, scope: Any) -> dict[str, Typed]:
        return self.inspector.variables(scope)

    def evaluate(self, text: str, scope: Any) -> Typed:
        return self.inspector.evaluate(text, scope)

    def answer(self, text: str, scope: Any, wait: Wait) -> Value:
        if isinstance(wait, SignalWait):
            return self.payload(wait.effect.name, text.removeprefix("(").removesuffix(")"), scope)
        value: Value = self.inspector.evaluate(text, scope, self.result_type(wait)).value
        return value

    def result_type(self, wait: Wait) -> types.Type:
        """Return the type of what a step waits for."""
        workflow = self.inspector.workflow
        match wait:
            case ComputeWait():
                return workflow.activities[wait.effect.call.activity].result
            case ChildWait():
                return workflow.children[wait.effect.name, wait.effect.version].result
            case SignalWait() | UpdateWait():
                word = "signal" if isinstance(wait, SignalWait) else "update"
                return types.RecordType(f"{word} {wait.effect.name}")
            case _:
                for one in workflow.scope.everything:
                    if (
                        isinstance(one.type, types.CallbackType)
                        and one.name.text == wait.path.split("/")[-1]
                    ):
                        return one.type.item
                raise UsageError(f"`{wait.path}` has no result")

    def payload(self, signal: str, arguments: str, scope: Any) -> Value:
        given = self.inspector.evaluate(f"{{{arguments}}}", scope, types.MapType(types.JSON)).value
        return boundary.decode_mail(self.inspector.unit, "signal", signal, given)

    def names(self) -> list[str]:
        return self.inspector.names()

    def parts(self, whole: Typed) -> Iterator[tuple[str, Typed]]:
        return self.inspector.parts(whole)

    def pieces(self, whole: Typed) -> Iterator[str]:
        return self.inspector.literal(whole)

    def type_of(self, whole: Typed) -> str:
        return types.show(whole.type)


class _Reporting(Notes):
    def __init__(self, code: RwfCode, listener: Listener) -> None:
        super().__init__()
        self._code = code
        self._listener = listener

    def statement(self, number: int, run: Any, accept: Any) -> tuple[Any, Any]:
        listener, file, line = (
            self._listener,
            self._code.file,
            self._code.inspector.unit.spans[2 * number],
        )
        column = self._code.inspector.unit.spans[2 * number + 1]
        guarded = self._guarded(run)

        def reported(frame: Any) -> Any:
            if listener.running is not None:
                listener.statement(listener.running, file, line, frame, column)
            return guarded(frame)

        return reported, accept and self._guarded(accept)

    def _guarded(self, run: Any) -> Any:
        def guarded(*given: Any) -> Any:
            try:
                return run(*given)
            except (WorkflowFailed, Cancelled) as error:
                self._listener.raised(error)
                raise

        return guarded
