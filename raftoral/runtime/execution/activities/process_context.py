"""The context variables of an activity process: a job has those that imports have set, and none of an earlier job.

A module is imported only once. So what it sets must outlast the job, also if that job has imported it.
"""

from __future__ import annotations

import decimal
import sys
import threading
from contextvars import Context, copy_context
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Callable

_DECIMAL_SETTINGS: Final = ("prec", "rounding", "Emin", "Emax", "capitals", "clamp", "traps")
_UNSET: Final = object()


def run_isolated(job: Callable[[], None]) -> None:
    """Run a job in a copy of the current context, which then receives only the changes of the job's imports."""
    # Every way to import calls this function. A public finder would have to replace each module's loader.
    importer: Any = sys.modules["importlib._bootstrap"]
    load = importer._find_and_load  # noqa: SLF001
    kept = copy_context()

    def load_and_keep(name: str, *args: Any, **kwargs: Any) -> Any:
        if name in sys.modules or threading.current_thread() is not threading.main_thread():
            return load(name, *args, **kwargs)
        before = _snapshot()
        # This import includes the nested ones.
        importer._find_and_load = load  # noqa: SLF001
        try:
            return load(name, *args, **kwargs)
        finally:
            importer._find_and_load = load_and_keep  # noqa: SLF001
            kept.run(_apply_changes, before, copy_context())

    importer._find_and_load = load_and_keep  # noqa: SLF001
    try:
        _snapshot().run(job)
    finally:
        importer._find_and_load = load  # noqa: SLF001
        for variable, value in kept.items():
            variable.set(value)


def _snapshot() -> Context:
    """Copy the current context, including the `decimal` context, which code changes in place."""
    context = copy_context()
    for variable, value in context.items():
        if isinstance(value, decimal.Context):
            context.run(variable.set, value.copy())
    return context


def _apply_changes(before: Context, after: Context) -> None:
    """Repeat an import's changes in the current context.

    A variable that the job had already changed is left out, since the import's value may derive from the job's.
    """
    for variable, value in after.items():
        if isinstance(value, decimal.Context):
            earlier = before.get(variable, decimal.DefaultContext)
            target = variable.get(decimal.DefaultContext).copy()
            for name in _DECIMAL_SETTINGS:
                if getattr(value, name) != getattr(earlier, name):
                    setattr(target, name, getattr(value.copy(), name))
            variable.set(target)
        elif before.get(variable, _UNSET) is variable.get(_UNSET):
            variable.set(value)
