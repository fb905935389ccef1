"""Redacts a history: replaces secret values with dummy values such that the history still replays.

Only values that originated outside the code are replaced. The code is then replayed on them to regenerate the
rest: arguments, checkpoints, log lines and the result. This also removes everything that it derived from a
secret.
"""

from __future__ import annotations

import re
from contextlib import closing
from dataclasses import replace
from datetime import datetime, timedelta
from decimal import Decimal
from typing import TYPE_CHECKING, Any, Final

from raftoral.errors import NonDeterminismError, UsageError
from raftoral.ids import RunId
from raftoral.replay import history as h
from raftoral.replay.interpreter import Replay
from raftoral.replay.waits import ComputeWait
from raftoral.values import Money, instant_of
from raftoral_repl.trace import path_of

if TYPE_CHECKING:
    from raftoral_repl.trace import Trace

_VALUE_FIELDS: Final = (
    "input",
    "value",
    "answer",
    "error",
    "reason",
    "path",
    "part",
    "id",
    "parent",
    "signal_id",
    "update_id",
)
SUBSTRING_MIN: Final = 4
"""Secrets at least this long are also replaced inside other strings. Shorter ones would match by accident."""


def redact_run(trace: Trace, names: set[str]) -> tuple[RunId, list[bytes]]:
    """Return the id and events of a run, with the fields, inputs and steps in ``names`` redacted.

    Raises `UsageError` if a name does not occur, or if the code diverges on the dummy values.
    """
    # The first pass collects the secrets; the second also replaces them inside other strings.
    masker = _Masker(names)
    for event in trace.events:
        if not isinstance(event, h.Yielded):
            masker.event(event)
    if unknown := names - masker.seen_names:
        raise UsageError(f"no input, step or field is named `{min(unknown)}`; nothing was written")
    masker.finish()
    events, run_id = [*map(masker.event, trace.events)], RunId(masker.value(trace.run_id))
    children = [
        h.encode(each, floats=True) for each in events if isinstance(each, h.ChildRequested)
    ]
    written: list[bytes] = []
    with closing(Replay(run_id, trace.code.begin(), lockstep=True, known=children)) as replay:
        try:
            for event in events:
                written.append(_regenerate(event, replay))
                replay.feed(written[-1])
        except NonDeterminismError as error:
            raise UsageError(
                f"the code diverges at event {error.position} with the dummy values, so nothing was written; "
                "redact only values that it does not branch on"
            ) from None
    return run_id, written


def _regenerate(event: h.Event, replay: Replay) -> bytes:
    """Encode an event, taking the parts that the code produces from the current replay."""
    if isinstance(event, h.Yielded):
        for data in replay.outbox:
            if _kind(h.decode(data)) == _kind(event):
                return data
    elif isinstance(event, h.ActivityEnded):
        wait = replay.waits.get(event.path)
        event = event._replace(call=wait.call if isinstance(wait, ComputeWait) else b"\x90")
    return h.encode(event, floats=True)


def _kind(event: h.Event) -> object:
    """Return the key that matches a recorded event with its regenerated counterpart."""
    return type(event), path_of(event), getattr(event, "status", "")


class _Masker:
    """Masks secret values. Distinct strings map to distinct masks, so equality checks are preserved."""

    def __init__(self, names: set[str]) -> None:
        self.seen_names: set[str] = set()
        self._names = names
        self._masks: dict[str, str] = {"": ""}
        self._substrings: re.Pattern[str] | None = None

    def finish(self) -> None:
        """Finish collecting secrets. From now on they are also replaced inside other strings."""
        long = sorted(
            (text for text in self._masks if len(text) >= SUBSTRING_MIN), key=len, reverse=True
        )
        self._substrings = re.compile("|".join(map(re.escape, long))) if long else None

    def event(self, event: Any) -> h.Event:
        """Return a copy of an event with its secrets masked."""
        new = {
            name: self.value(getattr(event, name)) for name in _VALUE_FIELDS if hasattr(event, name)
        }
        if "value" in new and getattr(event, "ok", True):
            key = path_of(event).rpartition("/")[2].partition("#")[0]
            new["value"] = self.value(event.value, secret=self._is_secret(key))
        masked: h.Event = event._replace(**new)
        return masked

    def _is_secret(self, name: str) -> bool:
        """Return whether ``name`` is to be redacted, and record that it occurs."""
        self.seen_names.add(name)
        return name in self._names

    def value(self, value: Any, *, secret: bool = False) -> Any:
        """Mask a value recursively. ``secret`` means that it lies within a redacted field or step."""
        match value:
            case dict():
                return {
                    self.value(k): self.value(v, secret=self._is_secret(k) or secret)
                    for k, v in value.items()
                }
            case list():
                return [self.value(item, secret=secret) for item in value]
            case str() if secret:
                return self._masks.setdefault(value, _mask(value, len(self._masks)))
            case str() if self._substrings is not None:
                return self._substrings.sub(lambda match: self._masks[match[0]], value)
            case _:
                return _dummy_value(value) if secret else value


def _mask(text: str, number: int) -> str:
    """Return a mask that ends in ``number`` and keeps the punctuation, so an address or a UUID stays valid."""
    digits = [*str(number)]
    chars = [(digits.pop() if digits else "0") if c.isalnum() else c for c in reversed(text)]
    return "".join([*digits, *reversed(chars)])


def _dummy_value(value: Any) -> Any:
    match value:
        case bool():
            return False
        case int() | float() | Decimal() | timedelta():
            return type(value)(1)
        case Money():
            return replace(value, amount=Decimal(1))
        case bytes():
            return bytes(len(value))
        case datetime():
            return instant_of(0)
        case _:
            return value
