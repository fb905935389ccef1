"""The limits of a value's size.

A value may take 8 MiB. Above `VALUE_BYTES_MAX`, 256 KiB, it is called *large*. Runs that release 0.7 or an earlier one
has started may have no large values. Suppose that the code of such a run has passed 1 MB to a step, caught the error,
and gone on another way. Its replay must get that error again.

So the limit depends on the run's *rules*: the behaviour of the release that started it (`raftoral.replay.rules`). The
functions that convert values do not know the run, so the context variable `allows_large` tells them which limit
applies. They read it only for a value that exceeds the usual limit.
"""

from __future__ import annotations

from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final, TypeVar

from raftoral.errors import LimitExceeded

if TYPE_CHECKING:
    from collections.abc import Callable

T = TypeVar("T")

VALUE_BYTES_MAX: Final = 256 * 1024
SPARE_BYTES: Final = 4096
"""The space for what surrounds a value in an event."""
LARGE_BYTES_MAX: Final = 8 * 1024 * 1024
"""The limit of a large value. A run does not record it, so a change would alter replays, and needs new rules."""

LARGE_ITEMS_MAX: Final = 120_000
ARGUMENT_ITEMS_MAX: Final = 250_000
"""The most items, such as the elements of lists, in a large value and in the large arguments of a step.

Items have their own limit because the time that a conversion takes depends on their number more than on their bytes.
"""
ENCODED_ITEMS_MAX: Final = 40_000
ENCODED_ARGUMENT_ITEMS_MAX: Final = 100_000
"""The same two limits for the runs that release 0.8 has started.

A value's Python type is stored by wrapping it as ``[mark, tag, payload]``. In those runs, such wrappers count too.
"""
FLOATS_PER_ITEM: Final = 10
"""So many floats in a list count as one item."""

allows_large: Final = ContextVar("allows_large", default=True)
"""Whether the current code may handle large values.

A replay clears it in the `Context` of an old run's workflow code, and `without_large` clears it for one call.
Do not set it anywhere else: a task or a callback that starts there would inherit the value.
"""

conversion_hooks: Final[list[Callable[[], None]]] = []
"""What `after_conversion` calls, in whichever thread converts. A hook must not raise."""


def after_conversion() -> None:
    """Note the end of a pass over a large value.

    Each pass blocks a node's event loop, and several in a row could cause an election. So a node sends its overdue
    heartbeats here.
    """
    for hook in conversion_hooks:
        hook()


def limit_of(usual: int) -> int:
    """Return the limit of something that holds one value, and may take ``usual`` bytes if that value is not large.

    For example, an event may take `VALUE_BYTES_MAX` and `SPARE_BYTES`. Where large values are allowed, that becomes
    `LARGE_BYTES_MAX` and `SPARE_BYTES`.
    """
    # A limit below `VALUE_BYTES_MAX` is not meant for a whole value. One of `LARGE_BYTES_MAX` or more has room for a
    # large value already.
    is_raised = VALUE_BYTES_MAX <= usual < LARGE_BYTES_MAX and allows_large.get()
    return usual + LARGE_BYTES_MAX - VALUE_BYTES_MAX if is_raised else usual


def exceeds(data: bytes | str, usual: int) -> bool:
    """Return whether ``data`` is longer than `limit_of` allows."""
    return len(data) > usual and len(data) > limit_of(usual)


def without_large(function: Callable[..., T], *args: Any) -> T:
    """Call a function with large values forbidden. It must start no task or callback, which would inherit that."""
    token = allows_large.set(False)
    try:
        return function(*args)
    finally:
        allows_large.reset(token)


def too_large_error(size: int, limit: int) -> LimitExceeded:
    """Return the error for a value that exceeds its limit. Workflow code can read this text."""
    return LimitExceeded(
        f"the value takes {size:,} bytes; a stored value may take {limit:,}. "
        "Store it elsewhere and keep a reference to it in the workflow"
    )
