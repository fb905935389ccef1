"""Accessors for a stored failure, which is the list ``[name, message, details, where, origin]``.

A history cannot hold an exception, so it has such a list::

    ["CardDeclined", "no funds", {"code": 51}, "shop/pay.py:12 in charge", {"classes": [...], "traceback": "..."}]

The last two items are optional. `raftoral.replay.errors.failures` converts exceptions to these lists, and back.
"""

from __future__ import annotations

from typing import Any, Final

_REFUSED_RETRY: Final = "raftoral.refused_retry"
"""A key in a failure's details.

An operator's retry of a run also retries its failed child. If that child cannot be retried, the parent gets a failure
with this key.
"""


def failure_name(failure: Any) -> str:
    """Return the name of the error."""
    return str(failure[0])


def failure_message(failure: Any) -> str:
    """Return the message of the error."""
    return str(failure[1])


def failure_details(failure: Any) -> dict[str, Any]:
    """Return the error's fields and the library's notes on the attempt. It is the failure's own map, not a copy."""
    details = failure[2]
    return details if isinstance(details, dict) else {}


def failure_origin(failure: Any) -> dict[str, Any]:
    """Return the map with ``classes`` and ``traceback``, the fifth item, without a copy; empty if there is none."""
    return failure[4] if failure[4:] else {}


def failure_classes(failure: Any) -> list[str]:
    """Return the names of the exception's class and its bases; none if they are not stored."""
    return [*failure_origin(failure).get("classes", ())]


def as_refused_retry(failure: Any) -> list[Any]:
    """Return a failure with a mark which says that a child has refused to be retried with its parent.

    Without the mark, the parent's code would take the refusal for a new failure of the child.
    """
    name, message, _, *rest = failure
    return [name, message, {**failure_details(failure), _REFUSED_RETRY: True}, *rest]


def is_refused_retry(failure: Any) -> bool:
    """Return whether a failure comes from `as_refused_retry`."""
    return _REFUSED_RETRY in failure_details(failure)


def without_origin(failure: Any) -> list[Any]:
    """Return the name, the message and the details."""
    return [*failure[:3]]


def with_message(failure: Any, message: str) -> list[Any]:
    """Return a failure with another message."""
    name, _, *rest = failure
    return [name, message, *rest]


def without_traceback(failure: Any) -> list[Any]:
    """Return a failure whose traceback is empty."""
    if origin := failure_origin(failure):
        # The first four items are the name, the message, the details and the source line.
        return [*failure[:4], {**origin, "traceback": ""}]
    return [*failure]
