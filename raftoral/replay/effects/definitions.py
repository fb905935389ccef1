"""Workflow definitions in Python: a generator function under a name and a version."""

from __future__ import annotations

import inspect
from typing import TYPE_CHECKING, Any, Generic, ParamSpec, TypeAlias, TypeVar

from raftoral.convert import signature_of
from raftoral.errors import UsageError
from raftoral.replay.effects.base import Flow, Span, check_key, positive
from raftoral.values import millis_of

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

P = ParamSpec("P")
R = TypeVar("R")

Query: TypeAlias = "Callable[[Mapping[str, Any]], Any]"
"""A pure function from the committed cells of a run, by path, to an answer."""


class Workflow(Generic[P, R]):
    """A generator function under a name and a version; calling it makes the generator."""

    def __init__(
        self,
        name: str,
        version: int,
        function: Callable[P, Flow[R]],
        *,
        queries: Mapping[str, Query] | None = None,
        search: tuple[str, ...] = (),
        raises: tuple[type[Exception], ...] = (),
        retention: Span | None = None,
        id_retention: Span | None = None,
        signals: Mapping[str, Any] | None = None,
        updates: Mapping[str, Any] | None = None,
    ) -> None:
        if inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function):
            raise UsageError(
                f"workflow {name}: a workflow is a generator, so write `def {function.__name__}`, not `async "
                'def`, and `yield from Compute("key", function, ...)` in place of `await function(...)`'
            )
        if not inspect.isgeneratorfunction(function):
            raise UsageError(
                f"workflow {name}: {function.__name__} yields nothing. A workflow is a generator: its steps "
                "are `yield from Compute(...)` and the like. If it has none, begin it with `yield from ()`"
            )
        if version < 1:
            raise UsageError(f"workflow {name}: versions are counted from 1, not {version}")
        for part in name.split("."):
            check_key(part)
        self.name = name
        self.version = version
        self.function = function
        self.queries = {check_key(query): ask for query, ask in (queries or {}).items()}
        self.search = tuple(check_key(cell) for cell in search)
        self.raises = tuple(raises)
        self.retention_ms = _kept_ms(retention, "retention")
        self.id_retention_ms = _kept_ms(id_retention, "id_retention")
        self.mail = {"signal": signals, "update": updates}
        self.signature = signature_of(function)
        self.__doc__ = function.__doc__
        self.__name__ = function.__name__
        self.__wrapped__ = function

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> Flow[R]:
        """Return the generator of one run."""
        return self.function(*args, **kwargs)

    def __repr__(self) -> str:
        return f"<workflow {self.name} version {self.version}>"


def _kept_ms(span: Span | None, what: str) -> int:
    """Return a span in milliseconds, 0 for none."""
    return 0 if span is None else max(1, millis_of(positive(span, what)))


def workflow(
    name: str,
    *,
    version: int,
    queries: Mapping[str, Query] | None = None,
    search: tuple[str, ...] = (),
    raises: tuple[type[Exception], ...] = (),
    retention: Span | None = None,
    id_retention: Span | None = None,
    signals: Mapping[str, Any] | None = None,
    updates: Mapping[str, Any] | None = None,
) -> Callable[[Callable[P, Flow[R]]], Workflow[P, R]]:
    """Make a generator function the workflow ``name`` of that version.

    ``queries`` are pure functions of the run's committed cells (a map from path to value), which
    any member of its group evaluates without running the workflow. ``search`` names the cells whose
    values runs can be listed by.

    What is sent to a run is refused if it does not match its type. The names and types of signals and updates are
    read from the code: ``ReceiveSignal("approve", Approval)``. Where the code computes a name or a
    type, ``signals={"approve": Approval}`` and ``updates`` say it; then any name that neither they nor
    the code have is refused.

    ``raises`` lists the exceptions by which the code ends a run on purpose, beside `WorkflowFailed`.
    Any other one is a bug: the run is parked where it is, and resumes with amended code.

    ``retention`` says how long the history and the result of a run are kept after its end,
    ``id_retention`` for how long no other run can have its id, which is never less. Without them it
    is as the node says that starts the run: 7 and 30 days by default.
    """

    def wrap(function: Callable[P, Flow[R]]) -> Workflow[P, R]:
        return Workflow(
            name,
            version,
            function,
            queries=queries,
            search=search,
            raises=raises,
            retention=retention,
            id_retention=id_retention,
            signals=signals,
            updates=updates,
        )

    return wrap
