"""Records and compares `ActivityEnded.fields`, so that an ended step still matches after a class has lost a field."""

from __future__ import annotations

from contextlib import suppress
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final

from raftoral.codec import pack_record, unpack_record
from raftoral.convert.field_digests import Digests, has_objects
from raftoral.convert.hints import hints_of, parts_of
from raftoral.convert.layouts import layout_of
from raftoral.replay.history import without_secrets

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.replay.effects import Invocation, Work
    from raftoral.replay.history import ActivityEnded

FEATURE: Final = "event:done.fields"
STEP, COMPENSATION = range(2)


def record(step: Work[Any], compensation: Work[Any] | None = None, *, is_partial: bool) -> bytes:
    """Return the ``fields`` of a step's end; empty if neither call has objects.

    ``is_partial`` says that the run has left out a stored field.
    """
    own = _encode(step.call, is_partial)
    undo = b"" if compensation is None else _encode(compensation.call, is_partial)
    return pack_record((own, undo)) if own or undo else b""


def agree(now: Work[Any], event: ActivityEnded, which: int) -> bool:
    """Return whether a call differs from the recorded `STEP` or `COMPENSATION` only in fields that one side lacks."""
    if not (stored := event.fields and unpack_record(event.fields)[which]):
        return False
    digests = _digests(now.call)
    return digests is not None and digests.agree_with(stored)


def _encode(call: Invocation, is_partial: bool) -> bytes:
    values = (*call.args, *dict(call.kwargs).values()) if call.kwargs else call.args
    digests = (_takes_objects(call.function) or has_objects(values)) and _digests(call)
    return digests.encode(is_partial=is_partial) if digests else b""


def _digests(call: Invocation) -> Digests | None:
    with suppress(Exception):  # The call is then compared as a whole.
        return Digests({**dict(enumerate(call.args)), **dict(sorted(call.kwargs))}, without_secrets)
    return None


@lru_cache(4096)
def _takes_objects(function: Callable[..., Any] | None) -> bool:
    """Return whether a parameter declares a class with fields. Other arguments are not searched in depth."""
    kinds = [
        kind for name, kind in (hints_of(function) if function else {}).items() if name != "return"
    ]
    parts = (part for kind in kinds for part in parts_of(kind, hints_of))
    return any(isinstance(part, type) and layout_of(part) for part in parts)
