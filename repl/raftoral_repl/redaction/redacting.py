"""Redacts a history: replaces secret values with dummy values such that the history still replays.

A user wants to attach a run to a bug report, and types `export bug.rhx --redact email`. Overwriting the input `email`
is not enough. The code has passed ``email.upper()`` to an activity, so the secret may still be in the history, and a
replay would now compute another argument than the recorded one, and diverge.

So only values that originated outside the code are replaced (`masking`). The code is then replayed on them to
regenerate the rest: arguments, checkpoints, log lines, responses to updates and the result. This also removes
everything that it derived from a secret. A recorded string that the code no longer produces must have been derived from
one, so it is also replaced in later results, errors and messages. If the code takes another path on the dummy values,
redaction fails.

A stored map does not say whether its keys are data, as in ``{"ann@example.com": 3}``, or field names that the code
reads. So replays determine which keys must stay.

An event is `Yielded` if the code produces it, as it does a checkpoint or a log line. A replay keeps such events in
``uncommitted`` until they are fed back to it. Its ``waits`` are the pending steps, by *path*, a step's name in the
history. A `Trace` is the recorded run: its code, its decoded ``events``, and the same events as bytes (``history``).
"""

from __future__ import annotations

import re
from contextlib import closing
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from raftoral.errors import NonDeterminismError, UsageError
from raftoral.ids import RunId
from raftoral.owner.decisions import Settle, decide
from raftoral.replay import history as h
from raftoral.replay.interpreter import Replay
from raftoral.replay.recorded_calls import Attempt, as_called
from raftoral.replay.waits import AskWait, ComputeWait, UpdateWait, WorkWait
from raftoral_repl.redaction.choices import Choices
from raftoral_repl.redaction.masking import Masker
from raftoral_repl.trace import path_of

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftoral.owner.decisions import RunState
    from raftoral.replay.waits import Wait
    from raftoral_repl.trace import Trace


class Redacted(NamedTuple):
    """A redacted run. ``kept_keys`` are the keys of redacted maps that stay because the code needs them."""

    run_id: RunId
    events: list[bytes]
    kept_keys: list[str]


class _DivergedError(UsageError):
    """The history does not replay with the dummy values."""


def redact_run(trace: Trace, names: set[str]) -> Redacted:
    """Return a run with the fields, inputs and steps in ``names`` redacted.

    Raises `UsageError` if a name does not occur, or if the code diverges on the dummy values.
    """
    redactor = _Redactor(trace, names)
    keys = redactor.secret_keys()
    # Keep all keys first: if the code diverges even so, the user gets that error.
    redactor.redact(set())
    masked: set[str] = set()
    # Try to mask all keys at once, and halve each batch that diverges. A single key that diverges stays.
    untried = [sorted(keys)] if keys else []
    while untried:
        batch = untried.pop()
        try:
            redactor.redact(masked | {*batch})
            masked.update(batch)
        except _DivergedError:
            half = len(batch) // 2
            untried += [batch[:half], batch[half:]] if half else []
    return Redacted(*redactor.redact(masked), sorted(keys - masked))


class _Redactor:
    """Redacts one history, with different sets of keys."""

    def __init__(self, trace: Trace, names: set[str]) -> None:
        self._trace, self._names = trace, names
        # A secret of an enum or `Literal` type must be replaced by another value of that type, or it would fail
        # validation. `Choices` collects those types, from the code and from each step that the loop below passes.
        self._choices = Choices(trace.code)
        # The records of `.rwf` are stored as plain maps. Their field names are no secrets, since an export has the
        # source that declares them. So take every `name:` in the source for a field.
        definition = trace.code.definition
        declared = re.findall(r"(\w+)\s*:", definition.source) if definition.kind == "rwf" else ()
        self._fields = {*declared}
        self._calls: list[dict[str, object]] = []
        """For each event, the `_outgoing` values of the steps that it leads the code to open, by path."""
        # Replay the unchanged history once, to record what the code sends to each step.
        seen: set[str] = set()
        with closing(self._replay(trace.run_id, trace.events)) as replay:
            for event, data in zip(trace.events, trace.history, strict=True):
                if (wait := replay.waits.get(path_of(event))) is not None:
                    self._choices.add_wait(wait)
                replay.feed(data)
                opened = sorted(replay.waits.keys() - seen)
                seen.update(opened)
                self._calls.append({path: _outgoing(replay.waits[path]) for path in opened})
            # ``bugs`` has the undeclared exceptions that have stopped the code. The recorded run may have some itself,
            # so `redact` blames the dummy values only for further ones.
            self._bugs = len(replay.bugs)

    def _replay(self, run_id: RunId, events: Sequence[h.Event]) -> Replay:
        """Return a new replay, which has not been fed any event yet.

        The code cannot compute the ids and versions of its children again, nor the limits of its parallel groups. So
        the replay gets the events that record those in advance.
        """
        known = [
            h.encode(e, floats=True)
            for e in events
            if isinstance(e, h.ChildRequested | h.BranchesOpened)
        ]
        return Replay(run_id, self._trace.code.begin(), known=known)

    def _collect(self, masker: Masker) -> Masker:
        """Show ``masker`` the events from outside the code, so that it learns their secrets, and return it."""
        for event in self._trace.events:
            if not isinstance(event, h.Yielded):
                masker.event(event)
        return masker

    def secret_keys(self) -> set[str]:
        """Return the keys of the redacted maps. Raises `UsageError` if a name does not occur."""
        # The last argument of `Masker` says whether a map's key stays as it is.
        masker = self._collect(Masker(self._names, self._choices, self._fields.__contains__))
        if unknown := self._names - masker.seen_names:
            raise UsageError(
                f"no input, step or field is named `{min(unknown)}`; nothing was written"
            )
        return masker.masked_keys

    def redact(self, keys: set[str]) -> tuple[RunId, list[bytes]]:
        """Return the id and the events of the run, with ``keys`` masked too."""
        # The first pass collects the secrets; the second also replaces them inside other strings.
        masker = self._collect(Masker(self._names, self._choices, lambda key: key not in keys))
        masker.finish()
        events = [*map(masker.event, self._trace.events)]
        run_id = RunId(masker.value(self._trace.run_id))
        # A step's path may contain a secret too. This maps each recorded path to its masked form.
        paths = {path: masker.value(path) for calls in self._calls for path in calls}
        written: list[bytes] = []
        with closing(self._replay(run_id, events)) as replay:
            try:
                for at, recorded in enumerate(self._trace.events):
                    # Mask it again, since the replay so far may have revealed derived secrets.
                    event: Any = masker.event(recorded)
                    # But take its path from `events`, which was masked without the derived secrets. One of those may
                    # happen to equal the name of a step, and the replay would not find the step under a masked name.
                    if hasattr(event, "path"):
                        event = event._replace(path=path_of(events[at]))
                    written.append(_regenerate(event, replay, masker))
                    replay.feed(written[-1])
                    # Compare what the code has produced in the recorded run with what it produces here: first in this
                    # event, then in the calls that follow it. A string that has disappeared was derived from a secret.
                    masker.add_derived(_produced(recorded), _produced(h.decode(written[-1])))
                    for path, values in self._calls[at].items():
                        masker.add_derived(values, _outgoing(replay.waits.get(paths[path])))
            except NonDeterminismError as error:
                raise _diverged(replay, error.position) from None
            if len(replay.bugs) > self._bugs:
                raise _diverged(replay, len(events))
        return run_id, written


def _outgoing(wait: Wait | None) -> object:
    """Return an activity's arguments, and the idempotency key that the code has set; None for any other step.

    They are taken from the pending step, since the history may have only a digest of the arguments.
    """
    if not isinstance(wait, ComputeWait):
        return None
    call = wait.effect.call
    # `given` omits the fields of records that have their default values, and `full` includes them. `full` is None if
    # that makes no difference.
    given, full = wait.rules.values.fingerprint(call.args, dict(call.kwargs))
    return full or given, wait.effect.options.token


def _produced(event: h.Event) -> object:
    """Return the values in an event that the code has produced."""
    if isinstance(event, h.UpdateAnswered):
        return event.answer
    if isinstance(event, h.RunAsked):
        return event.target, event.value, event.input
    return event if isinstance(event, h.Yielded) else None


def _diverged(replay: Replay, position: int) -> _DivergedError:
    """Return the error for a replay that differs from the history, with the exception that caused that, if any."""
    errors = [f"{type(error).__name__}: {error}" for _, error in replay.bugs.values()]
    for event in map(h.decode, replay.uncommitted):
        match event:
            case h.RunEnded("failed", [name, message, *_]):
                errors.append(f"{name!s}: {message!s}")
            case _:
                pass
    if errors:
        return _DivergedError(
            f"the code fails at event {position} with the dummy values ({errors[0]}), so nothing was written; "
            "redact only values that it does not check, and whose types accept a dummy value"
        )
    return _DivergedError(
        f"the code diverges at event {position} with the dummy values, so nothing was written; "
        "redact only values that it does not branch on"
    )


def _regenerate(event: h.Event, replay: Replay, masker: Masker) -> bytes:
    """Encode an event, taking the parts that the code produces from the current replay."""
    wait = replay.waits.get(path_of(event))
    if isinstance(event, h.Yielded):
        # Use the event that the code has just produced in its place. If there is none, the masked one must do.
        for data in replay.uncommitted:
            if _kind(h.decode(data)) == _kind(event):
                return data
        if isinstance(event, h.Logged):
            event = event._replace(text="")  # The recorded text may be derived from a secret.
    elif isinstance(event, h.ActivityEnded | Attempt):
        # The outcome of an activity, or the record of an attempt. It has the original call, which the replay would
        # compare with the masked one and reject. So rewrite it for the call that the code makes here. If the code does
        # not wait for this step, use an empty call: 0x90 is msgpack for `[]`.
        event = as_called(event, wait.call if isinstance(wait, WorkWait) else b"\x90")
    elif isinstance(event, h.RunAsked):
        if not isinstance(wait, AskWait):
            raise _diverged(replay, replay.position)
        # A request to another run. Take what the code sends now.
        event = cast("h.RunAsked", h.decode(wait.request))._replace(id=event.id)
    elif isinstance(event, h.UpdateAnswered) and isinstance(wait, UpdateWait):
        event = _respond_again(event, wait, masker)
    return h.encode(event, floats=True)


def _respond_again(event: h.UpdateAnswered, wait: UpdateWait, masker: Masker) -> h.UpdateAnswered:
    """Return an update with its handler's response to the dummy values.

    If the handler now accepts what it refused, or the reverse, the whole recorded response is masked.
    """
    # `decide` runs the handler, as on a node. For an update, all that it asks of the run's state is the next message,
    # so this object can stand in for that state. `Settle` carries the event with the handler's response.
    mailbox = SimpleNamespace(request=lambda _name: (event.update_id, event.value))
    match decide(wait, cast("RunState", mailbox)):
        case Settle(h.UpdateAnswered() as again) if again.ok == event.ok:
            return event._replace(answer=again.answer, replayed=again.replayed)
        case _ if event.ok:
            return event._replace(answer=masker.value(event.answer, secret=True))
        case _:
            return event._replace(answer=masker.failure(event.answer))


def _kind(event: h.Event) -> object:
    """Return the key that matches a recorded event with its regenerated counterpart."""
    return type(event), path_of(event), getattr(event, "status", "")
