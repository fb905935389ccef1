"""The context variables of an activity process: a job has those that imports have set, and none of an earlier job.

A module is imported only once. So what it sets must outlast the job, also if that job has imported it.
"""

from __future__ import annotations

import decimal
import sys
import threading
from contextvars import Context, copy_context
from typing import TYPE_CHECKING, Any, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable

_DECIMAL_SETTINGS: Final = ("prec", "rounding", "Emin", "Emax", "capitals", "clamp", "traps")
_UNSET: Final = object()


class _Import(NamedTuple):
    """The context around one import. ``originals`` has the objects of which ``after`` has copies."""

    before: Context
    after: Context
    originals: Context
    is_in_main_thread: bool


def run_isolated(job: Callable[[], None]) -> None:
    """Run a job in a copy of the current context, which then receives only the changes of the job's imports."""
    # Every way to import calls this function. A public finder would have to replace each module's loader.
    importer: Any = sys.modules["importlib._bootstrap"]
    load = importer._find_and_load  # noqa: SLF001
    imports: list[_Import] = []

    def load_and_record(name: str, *args: Any, **kwargs: Any) -> Any:
        if name in sys.modules:
            return load(name, *args, **kwargs)
        known = len(sys.modules)
        before, is_main = _snapshot(), threading.current_thread() is threading.main_thread()
        if is_main:  # This import includes the nested ones.
            importer._find_and_load = load  # noqa: SLF001
        try:
            return load(name, *args, **kwargs)
        finally:
            if is_main:
                importer._find_and_load = load_and_record  # noqa: SLF001
            if len(sys.modules) != known:  # A job may repeat a failing import without end.
                imports.append(_Import(before, _snapshot(), copy_context(), is_main))

    context = _snapshot()
    importer._find_and_load = load_and_record  # noqa: SLF001
    try:
        context.run(job)
    finally:
        importer._find_and_load = load  # noqa: SLF001
        for each in [*imports]:
            _apply_changes(each, context)


def _snapshot() -> Context:
    """Copy the current context, including the `decimal` context, which code changes in place."""
    context = copy_context()
    for variable, value in context.items():
        if isinstance(value, decimal.Context):
            context.run(variable.set, value.copy())
    return context


def _apply_changes(load: _Import, job: Context) -> None:
    """Repeat an import's changes in the current context, after its job has ended in the context ``job``.

    A variable that the job had already changed is left out, since the import's value may derive from the job's.
    So are the changes that stayed in another thread, and the `decimal` settings that the job has undone.
    """
    for variable, value in load.after.items():
        has_reached_job = load.originals[variable] is job.get(variable, _UNSET)
        if isinstance(value, decimal.Context):
            earlier = load.before.get(variable, decimal.DefaultContext)
            for name in _DECIMAL_SETTINGS:
                old, new = getattr(earlier, name), getattr(value, name)
                final = getattr(job.get(variable), name, old)
                # The job may have replaced its context with a copy.
                if old not in (new, final) and (has_reached_job or final == new):
                    setattr(decimal.getcontext(), name, new)
        elif load.before.get(variable, _UNSET) is variable.get(_UNSET) and (
            load.is_in_main_thread or has_reached_job
        ):
            variable.set(value)
