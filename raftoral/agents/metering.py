"""Measures the usage that one model request or tool call adds to an agent run.

A tool delegates to a sub-agent, which spends 3,000 tokens. A later attempt of the activity reuses the tool's stored
result. Those tokens must count again, or the agent could exceed its `UsageLimits`. So they are stored with the result.

Parallel tools and their sub-agents all update one `RunUsage` in place, so the difference between two readings cannot be
attributed to one call. While a call is measured, the object's class is therefore swapped for a subclass that reports
each increment to the current task's *meters*: one dict of counts per open `measure` block.
"""

from __future__ import annotations

from collections import Counter
from contextlib import contextmanager
from contextvars import ContextVar
from decimal import Decimal
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from raftoral.caches import by_type

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

Counts: TypeAlias = "dict[str, Any]"
"""Counters by name, such as ``{"input_tokens": 3000, "details.reasoning_tokens": 40}``."""

_DETAIL: Final = "details."
_meters: ContextVar[tuple[tuple[object, Counts], ...]] = ContextVar("meters", default=())
"""For each open `measure` block of this task: the usage object that it watches, and its counts."""
_measuring: Final[Counter[int]] = Counter()
"""The number of calls being measured, keyed by the ``id`` of their usage object."""


def read_counters(usage: Any) -> Counts:
    """Return the counters of a `RunUsage` or `RequestUsage` by name."""
    counters = {**vars(usage), **{_DETAIL + name: n for name, n in usage.details.items()}}
    return {name: n for name, n in counters.items() if isinstance(n, int | float | Decimal)}


@contextmanager
def measure(usage: Any) -> Iterator[Counts]:
    """Collect what this task, and the tasks and threads that it starts, add to ``usage``."""
    spent: Counts = {}
    if not _measuring[id(usage)]:
        usage.__class__ = _make_reporting_class(_original_class(type(usage)))
    _measuring[id(usage)] += 1
    token = _meters.set((*_meters.get(), (usage, spent)))
    try:
        yield spent
    finally:
        _meters.reset(token)
        _measuring[id(usage)] -= 1
        if not _measuring[id(usage)]:
            del _measuring[id(usage)]
            usage.__class__ = _original_class(type(usage))


def encode_counters(spent: Counts, *without: Any) -> dict[str, int | str]:
    """Return the positive counters for storing, less the usages in ``without``. Fractions, such as a cost, are text."""
    remaining = dict(spent)
    for usage in without:
        for name, number in read_counters(usage).items():
            remaining[name] = remaining.get(name, 0) - number
    return {name: n if isinstance(n, int) else str(n) for name, n in remaining.items() if n > 0}


def restore(usage: Any, spent: Mapping[str, int | str], counted: Counts | None = None) -> None:
    """Add stored counters to ``usage``, except for what this attempt has ``counted`` again."""
    increment = _original_class(type(usage))()
    for name, text in spent.items():
        number = text if isinstance(text, int) else (Decimal if name == "cost" else float)(text)
        number = max(number - (counted or {}).get(name, 0), 0)
        if name.startswith(_DETAIL):
            increment.details[name.removeprefix(_DETAIL)] = number
        else:
            setattr(increment, name, number)
    usage.incr(increment)


def _report(usage: object, name: str, increment: Any) -> None:
    """Add an increment of the counter ``name`` to each of this task's meters that measures ``usage``."""
    for watched, spent in _meters.get():
        if watched is usage:
            spent[name] = spent.get(name, 0) + increment


def _original_class(kind: type) -> Any:
    """Return the usage class that ``kind`` was derived from by `_make_reporting_class`, or ``kind`` itself."""
    return vars(kind).get("_unmeasured", kind)


# `by_type` caches the result for each class.
@by_type
def _make_reporting_class(plain: Any) -> type:
    """Return a variant of the usage class ``plain`` that reports each change of a counter."""

    def set_counter(self: Any, name: str, value: Any) -> None:
        if isinstance(value, int | float | Decimal):
            _report(self, name, value - (getattr(self, name, None) or 0))
        plain.__setattr__(self, name, value)

    def incr(self: Any, increment: Any) -> None:
        # Details are updated inside a dict, so `set_counter` does not see them.
        for name, number in read_counters(increment).items():
            if name.startswith(_DETAIL):
                _report(self, name, number)
        plain.incr(self, increment)

    # A copy gets the plain class, since no `measure` block would ever swap its class back.
    def copy(self: Any, _memo: object = None) -> Any:
        new = plain.__new__(plain)
        vars(new).update(vars(self), details=dict(self.details))
        return new

    members = {
        # Python lets an object change its class only if both classes have the same layout.
        "__slots__": (),
        "__setattr__": set_counter,
        "__copy__": copy,
        "__deepcopy__": copy,
        "__eq__": lambda self, other: copy(self) == other,
        "_unmeasured": plain,
        "incr": incr,
    }
    return type(plain.__name__, (plain,), members)
