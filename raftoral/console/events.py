"""Builds the rows of the web console's table of a run's events.

The table is read from the stored history, a page at a time. So unlike the run's main page, it needs no replay, and
works even if the run's code is missing. A run has one history for each *generation*: it starts a new one when it is
retried or continues as new.
"""

from __future__ import annotations

import asyncio
from contextlib import aclosing, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from raftoral.codec import unpack
from raftoral.convert import to_json
from raftoral.errors import CorruptionError
from raftoral.interface.secrecy import Public, Secret  # noqa: TC001 - redaction reads the annotations
from raftoral.interface.views import ErrorView
from raftoral.replay import history
from raftoral.replay.activity.questions import is_wait, questions_of
from raftoral.replay.display.describe import step_name
from raftoral.replay.errors.failures import as_error
from raftoral.replay.topic_ids import is_delivered_id

if TYPE_CHECKING:
    from raftoral.interface.views import Steps

_SHOWN: Final = (
    "input",
    "value",
    "error",
    "answer",
    "text",
    "reason",
    "verdict",
    "by",
    "part",
    "target",
    "id",
)
"""The fields that the table shows, for each kind of event that has them. `raftoral history --json` has the others."""
# The events whose `value` is either a result or an error, depending on their outcome.
_WITH_RESULT: Final = (
    history.ActivityEnded,
    history.ChildEnded,
    history.CallbackEnded,
    history.UpdateResponded,
    history.RunEnded,
)


@dataclass(frozen=True, slots=True)
class EventRow:
    """One event. ``number`` counts from 0, as in `raftoral history`, and ``values`` holds JSON by name.

    ``at`` is its time in milliseconds since 1970, and ``path`` identifies its step. A `Secret` field is emptied
    (redacted) for a viewer who may not see values.
    """

    number: Public[int]
    at: Public[int]
    kind: Public[str]
    path: Public[str]
    name: Public[str]
    outcome: Public[str]
    values: Secret[dict[str, str]]

    def matches(self, words: list[str]) -> bool:
        """Return whether the row shows all the case-folded ``words``. Redact it first, or this reveals values."""
        text = " ".join(
            [self.kind, self.path, self.name, self.outcome, *self.values.values()]
        ).casefold()
        return all(word in text for word in words)


async def read_rows(node: Any, run_id: str, generation: int, position: int) -> list[EventRow]:
    """Return some rows from ``position`` on; none if the generation has no more. At a live run's end, this waits."""
    async with aclosing(node.follow(run_id, generation=generation, position=position)) as pages:
        steps = await anext(pages)
    # Past the end of a generation, `follow` continues with the next one. Decoding runs in a thread, off the node's
    # loop.
    return await asyncio.to_thread(_rows, steps) if steps.generation == generation else []


def _rows(steps: Steps) -> list[EventRow]:
    timed = enumerate(zip(steps.times, steps.events, strict=True), steps.position)
    return [_row(number, at, history.decode(data)) for number, (at, data) in timed]


def _row(number: int, at: int, event: history.Event) -> EventRow:
    fields = event._asdict()
    values: dict[str, Any] = {key: fields[key] for key in _SHOWN if key in fields}
    name, outcome = fields.get("name", ""), fields.get("status", "")
    if "error" in fields or fields.get("ok") is False:
        # An AI agent's attempt that stops to ask a person is stored like a failure, but is shown as waiting.
        outcome = "waits" if is_wait(fields.get("value")) else "failed"
    if isinstance(event, _WITH_RESULT):
        values = {"result" if outcome in ("", "completed") else "error": event.value}
    if isinstance(event, history.CallbackEnded) and event.by:
        values["by"] = event.by
    # This signal is an event that a topic has delivered.
    if isinstance(event, history.SignalReceived) and is_delivered_id(event.signal_id):
        values["event"] = event.signal_id
    if outcome == "waits":
        values = {"questions": questions_of(values["error"])}
    if "error" in values:
        values["error"] = ErrorView.of(as_error(values["error"]))
    if type(event) is history.ActivityEnded:
        name, values = step_name(event), _arguments(event.call) | values
    texts = {key: to_json(each).decode() for key, each in values.items()}
    # Users know a cell as a checkpoint.
    kind = "CheckpointSet" if type(event) is history.CellSet else type(event).__name__
    return EventRow(number, at, kind, fields.get("path", ""), name, outcome, texts)


def _arguments(call: bytes) -> dict[str, Any]:
    """Return what a history has of a call's arguments. Of long ones, it has only a digest."""
    # A call that cannot be decoded is shown without arguments.
    with suppress(CorruptionError):
        match unpack(call):
            # A stored call is [name, args, kwargs], or if those are long, [name, digest, size].
            case [_, list(args), dict(kwargs)]:
                return {
                    key: each for key, each in (("arguments", args), ("by name", kwargs)) if each
                }
            case [_, str(), int(size)]:
                return {"arguments not stored": {"bytes": size}}
            case _:
                pass
    return {}
