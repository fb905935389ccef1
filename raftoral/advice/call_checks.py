"""The checks that a framework adds to each call of a blocking node or client.

A Django view starts a run inside a database transaction. If that transaction is rolled back, the run has started all
the same. So the Django integration adds a check to `CHECKS` that refuses such a call. The nodes and clients run the
checks without importing Django.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

CHECKS: Final[set[Callable[[Coroutine[Any, Any, Any]], None]]] = set()
"""Each gets the coroutine of a call before it starts, and raises to refuse it."""


def check(call: Coroutine[Any, Any, Any]) -> None:
    """Run the checks on a call that has not started, and close it if one raises."""
    try:
        for each in CHECKS:
            each(call)
    except BaseException:
        # Otherwise Python would warn that the coroutine was never awaited.
        call.close()
        raise
