"""The context variables of an activity process: a job has those that imports have set, and none of an earlier job.

A module is imported only once. So what it sets must outlast the job, also if that job has imported it.
"""

from __future__ import annotations

import decimal
import sys
import threading
from contextvars import Context, ContextVar, copy_context
from typing import TYPE_CHECKING, Any, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable


def _find_decimal_variable() -> ContextVar[decimal.Context]:
    """Return the private variable of `decimal`, or an unused one if Python was built without it."""
    empty = Context()
    empty.run(decimal.getcontext)
    return next(iter(empty), ContextVar("unused"))


_DECIMAL: Final = _find_decimal_variable()
_DECIMAL_SETTINGS: Final = ("prec", "rounding", "Emin", "Emax", "capitals", "clamp")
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

    initial, context = _snapshot(), copy_context()
    importer._find_and_load = load_and_record  # noqa: SLF001
    try:
        context.run(job)
    finally:
        importer._find_and_load = load  # noqa: SLF001
        final = context.run(_snapshot)
        _restore_decimal(initial)
        for each in [*imports]:
            _apply_changes(each, context, final)
        _adopt_equal_decimal(context)


def _snapshot() -> Context:
    """Copy the current context, including the `decimal` context, which code changes in place."""
    context = copy_context()
    if _DECIMAL in context:
        context.run(_DECIMAL.set, context[_DECIMAL].copy())
    return context


def _settings(context: decimal.Context) -> dict[Any, Any]:
    """Return the settings by name, and each trap by its signal."""
    return {name: getattr(context, name) for name in _DECIMAL_SETTINGS} | context.traps.copy()


def _set_decimal(key: Any, value: Any) -> None:
    """Change one of the `_settings` in the current `decimal` context."""
    if isinstance(key, str):
        setattr(decimal.getcontext(), key, value)
    else:
        decimal.getcontext().traps[key] = value


def _restore_decimal(initial: Context) -> None:
    """Undo a job's changes in place. Jobs get no copy, since a module may hold the result of `getcontext`."""
    if _DECIMAL in initial:
        for key, value in _settings(initial[_DECIMAL]).items():
            _set_decimal(key, value)
        decimal.getcontext().flags = initial[_DECIMAL].flags


def _adopt_equal_decimal(job: Context) -> None:
    """Keep the job's `decimal` context if it has the settings of ours, since one of its imports may hold it."""
    ours = _DECIMAL.get(decimal.DefaultContext)
    if _DECIMAL in job and _settings(job[_DECIMAL]) == _settings(ours):
        job[_DECIMAL].flags = ours.flags.copy()
        _DECIMAL.set(job[_DECIMAL])


def _apply_changes(load: _Import, job: Context, final: Context) -> None:
    """Repeat an import's changes in the current context. Its job ran in ``job``, and ``final`` is the last snapshot.

    A variable that the job had already changed is left out, since the import's value may derive from the job's.
    So are the changes that stayed in another thread, and those that the job has undone.
    """
    for variable, value in load.after.items():
        has_reached_job = load.originals[variable] is job.get(variable, _UNSET)
        if variable is _DECIMAL:
            earlier = load.before.get(variable, decimal.DefaultContext)
            old, last = _settings(earlier), _settings(final.get(variable, earlier))
            for key, new in _settings(value).items():
                # The job may have replaced its context with a copy.
                if old[key] not in (new, last[key]) and (has_reached_job or last[key] == new):
                    if load.originals[variable] is not decimal.getcontext():
                        # The import has not changed this object, which a module may still use.
                        decimal.setcontext(decimal.getcontext().copy())
                    _set_decimal(key, new)
        elif load.is_in_main_thread or has_reached_job:
            before = load.before.get(variable, _UNSET)
            if before is variable.get(_UNSET) and before is not job.get(variable, _UNSET):
                variable.set(value)
