"""Proxies for clocks, randomness and I/O in a workflow's globals: they can be referenced, but not used.

A workflow that calls ``time.time()`` would get another value in each replay. So `raftoral.registry.guard` runs it with
a copy of its globals, in which these proxies replace such names.

Using a proxy raises `NotRepeatable`, unless a ``# raftoral: allow ...`` comment covers the line. A proxy holds the
``real`` object, its ``dotted`` name such as ``time.time``, and the lint rule that forbids it.
"""

from __future__ import annotations

import inspect
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any, Final, NoReturn

from raftoral.errors import NotRepeatable
from raftoral.introspection import proxied, stored_attribute
from raftoral.lint import rules
from raftoral.lint.allowed import AllowedLines

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftoral.lint.rules import Rule

_allowed = AllowedLines()

_REASONS: Final[dict[Rule, str]] = {
    rules.CLOCK: (
        "reads the clock, so a workflow may not use it; read the group's clock, once and recorded: `now = "
        "yield from Now()`"
    ),
    rules.PAUSE: 'waits by the clock, so a workflow may not use it; wait with `yield from Sleep("10s")`',
    rules.RANDOMNESS: (
        "throws dice, so a workflow may not use it; throw them once and recorded: `n = yield from "
        "Random(100)`; seed a generator of your own with that if you need more"
    ),
    rules.UUID: (
        "makes another id each time, so a workflow may not use it; make it once and recorded: `id = yield "
        "from Uuid()`"
    ),
    rules.IO: (
        "reaches outside of the workflow, so a workflow may not use it; do it in an activity: `yield from "
        'Compute("key", function, ...)`'
    ),
    rules.ENVIRONMENT: (
        "depends on the process that runs it, so a workflow may not use it; pass it in the run's input, or "
        'read it in an activity: `yield from Compute("key", function, ...)`'
    ),
    rules.OUTPUT: (
        "writes again in each replay, on every node, so a workflow may not use it; write the line once: "
        "`yield from Log(text)`"
    ),
    rules.INPUT: (
        "waits for a person at a terminal, so a workflow may not use it; wait for a signal: `answer = yield "
        'from ReceiveSignal("answer", str)`'
    ),
    rules.EXIT: (
        "would end a process, not the run, so a workflow may not use it; return from the workflow, or fail on"
        ' purpose: `raise WorkflowFailed("Name", "why")`'
    ),
    rules.THREADS: (
        "runs beside the workflow, in no order that a replay could repeat, so a workflow may not use it; run "
        "steps at once with `Parallel`, `Race` or `ForEach`"
    ),
    rules.ZONES: (
        "uses time zone data, which differs between nodes, so a workflow may not use it; work with UTC, and "
        'turn it into local time in an activity: `yield from Compute("key", ...)`'
    ),
    rules.DYNAMIC: (
        "runs code that nobody can look into, so a workflow may not use it; call a function by its name, or "
        "do it in an activity"
    ),
    rules.ADDRESS: (
        "gives another number in each process, so a workflow may not use it; compare by a key of your own; a "
        "digest that is the same everywhere is in `hashlib`"
    ),
}
"""The run-time wording of each rule. Frozen, because workflow code can read it and histories record it."""
_REASONS[rules.DJANGO] = _REASONS[rules.IO]


class RefusedName:
    """A proxy for a function, class or variable that workflows may not use.

    It still works in `isinstance`, `except` and annotations, and pickles as the real object.
    """

    __slots__ = ("__weakref__", "_dotted", "_real", "_rule")

    def __init__(self, dotted: str, real: Any, rule: Rule | None) -> None:
        self._dotted = dotted
        self._real = real
        self._rule = rule

    @property
    def __raftoral_original__(self) -> Any:
        """The real class, for effects that take a type; see `raftoral.replay.effects.base.declared`."""
        return self._real if isinstance(self._real, type) else self

    def __call__(self, *args: object, **kwargs: object) -> Any:
        """Refuse the call, unless a comment allows it. Creating a `pathlib.Path` (`rules.PATH`) does no I/O."""
        if self._dotted != rules.PATH:
            _pass_or_refuse(self._dotted, self._rule)
        return self._real(*args, **kwargs)

    def __getattr__(self, name: str) -> Any:
        # Python and its tools read attributes such as `__name__` without using the object.
        if not name.startswith("__"):
            _pass_or_refuse(self._dotted, self._rule)
        return getattr(self._real, name)

    def __getitem__(self, key: Any) -> Any:
        _pass_or_refuse(self._dotted, self._rule)
        return self._real[key]

    def __contains__(self, key: object) -> bool:
        _pass_or_refuse(self._dotted, self._rule)
        return key in self._real

    def __iter__(self) -> Iterator[Any]:
        _pass_or_refuse(self._dotted, self._rule)
        items: Iterator[Any] = iter(self._real)
        return items

    def __instancecheck__(self, value: object) -> bool:
        return isinstance(value, self._real)

    def __subclasscheck__(self, kind: type) -> bool:
        return issubclass(kind, self._real)

    def __or__(self, other: Any) -> Any:
        return self._real | other

    def __ror__(self, other: Any) -> Any:
        return other | self._real

    def __reduce__(self) -> tuple[Any, ...]:
        return _identity, (self._real,)

    def __repr__(self) -> str:
        return repr(self._real)


def _identity(value: Any) -> Any:
    return value


class RefusedModule(ModuleType):
    """A proxy for a module that refuses some attributes and passes the others through."""

    def __init__(self, dotted: str, real: ModuleType) -> None:
        # A tracing library may have wrapped the module. Read the real one's attributes, without running any code.
        inner = proxied(real)
        super().__init__(stored_attribute(inner, "__name__"), stored_attribute(inner, "__doc__"))
        # Through `__dict__`, since `__setattr__` refuses all assignments.
        self.__dict__["_raftoral"] = dotted, real

    def __getattr__(self, name: str) -> Any:
        dotted, real = self.__dict__["_raftoral"]
        value = getattr(real, name)
        full = f"{dotted}.{name}"
        if isinstance(value, ModuleType):
            return RefusedModule(full, value) if rules.has_refused_names(full) else value
        # Attributes such as `__name__` are harmless, and so are exception classes, which `except` needs.
        if name.startswith("__") or (isinstance(value, type) and issubclass(value, BaseException)):
            return value
        rule = rules.rule_of(full)
        # `UNKNOWN` is the rule for code of which the lint knows nothing. And creating a `pathlib.Path` does no I/O.
        if rule is None or rule is rules.UNKNOWN or full == rules.PATH:
            return value
        _pass_or_refuse(full, rule)
        return value

    def __setattr__(self, name: str, value: object) -> None:
        raise NotRepeatable(
            f"RPY15: a workflow may not change the module {self.__name__}, which all runs share"
        )

    def __dir__(self) -> list[str]:
        _, real = self.__dict__["_raftoral"]
        return dir(real)

    def __repr__(self) -> str:
        _, real = self.__dict__["_raftoral"]
        return repr(real)


def _pass_or_refuse(dotted: str, rule: Rule | None) -> None:
    """Raise `NotRepeatable`, unless the use was typed into a debugger or a comment on its line allows it."""
    current = inspect.currentframe()
    assert current is not None
    assert current.f_back is not None
    # The code that has used the proxy, above the proxy's own method.
    frame = current.f_back.f_back
    assert frame is not None
    file, line = frame.f_code.co_filename, frame.f_lineno
    # Code that is typed into a debugger has a file name such as "<stdin>". And without a rule, nothing is forbidden.
    if file.startswith("<") or rule is None:
        return
    if not _allowed.has(Path(file), line, rule.code, dotted):
        _refuse(f"{Path(file).name}:{line}", dotted, rule)


def _refuse(where: str, dotted: str, rule: Rule) -> NoReturn:
    raise NotRepeatable(f"RPY15: `{dotted}` ({where}) {_REASONS[rule]}")
