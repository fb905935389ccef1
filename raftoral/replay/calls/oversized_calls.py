"""Words the error for a step whose arguments exceed the limits of a value.

A *step* (`Work`) is a call of an activity by workflow code. All its arguments are packed as one value, so the encoder's
error cannot say which of them is too large. `explain` estimates their sizes, and names the largest.
"""

from __future__ import annotations

from collections import deque
from contextlib import suppress
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

from raftoral.convert.annotations import signature_of
from raftoral.errors import LimitExceeded

if TYPE_CHECKING:
    from raftoral.replay.effects import Work

# How many objects of one argument the estimate visits at most.
_OBJECTS_MAX: Final = 100_000
# What one item of a container adds to the estimate, beside its own content.
_ITEM_BYTES: Final = 8


def explain(step: Work[Any], error: LimitExceeded) -> LimitExceeded:
    """Return ``error`` with the step, its activity and its largest argument."""
    call = step.call
    named = [(f"number {at + 1}", each) for at, each in enumerate(call.args)]
    if call.function is not None:
        # Name the arguments if possible. Without a signature that fits them, they keep their numbers.
        with suppress(TypeError, ValueError):
            bound = signature_of(call.function).bind_partial(*call.args)
            named = [(f"`{name}`", each) for name, each in bound.arguments.items()]
    named += [(f"`{name}`", each) for name, each in call.kwargs]
    largest, _ = max(named, key=lambda pair: _weight(pair[1]))
    subject = f"step `{step.key}`" if step.key else "a step"
    return LimitExceeded(
        f"the arguments of {subject} ({call.activity}) are too large. They count together as one value, "
        f"and the largest is argument {largest}: {error}"
    )


def _weight(value: object) -> int:
    """Estimate a value's size from a bounded number of its objects. Every replay must get the same number."""
    weight, room, todo = 0, _OBJECTS_MAX, deque([value])
    while todo:
        each = todo.popleft()
        if isinstance(each, str | bytes):
            weight += len(each)
        elif isinstance(each, set | frozenset):
            # A set's order can differ between replays, so its items are only counted, and not visited.
            weight += _ITEM_BYTES * len(each)
        else:
            inner = each if isinstance(each, list | tuple | dict) else getattr(each, "__dict__", ())
            weight += _ITEM_BYTES * len(inner)
            todo += islice(inner.values() if isinstance(inner, dict) else inner, room)
            room = max(0, room - len(inner))
    return weight
