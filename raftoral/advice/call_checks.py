"""The checks that a framework adds to each call of a blocking node or client, such as for an open transaction."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

CHECKS: Final[set[Callable[[Coroutine[Any, Any, Any]], None]]] = set()


def check(call: Coroutine[Any, Any, Any]) -> None:
    """Run the checks on a call that has not started, and close it if one raises."""
    try:
        for each in CHECKS:
            each(call)
    except BaseException:
        call.close()
        raise
