"""Derives the token of a callback, and so the id of an approval, from the request that it answers.

A *callback* is a step that is completed by the holder of its secret token. On Tuesday a run mails an approver a link
with such a token. On Wednesday the cluster is restored from Monday's backup, and the run asks again. With a random
token, that link would be dead. With a token from the step's position alone, it could approve another payment that now
has this position. So a token is a keyed digest of its run, its step and its request. The run's *lineage* is part of it,
which tells the run from others that have had its id.

An approval states its request. A plain callback gets its token before the code builds a request, so there the digest
covers all the *inputs* that the code has had: its own, and each message and result. Times and random values are left
out, since a restored run draws them again.

A restored run cannot always know that its inputs are those that it had in the original, *lost* cluster. Its token is
then not *tied* to the earlier one (`is_tied`), and the run stops until an operator resumes it.

In the names below, an event is *repeated* if it was appended after the restore.
"""

from __future__ import annotations

import hmac
from hashlib import blake2b
from typing import TYPE_CHECKING, Any, Final

from raftoral.codec import normalize_packed, pack, pack_record
from raftoral.ids import Position
from raftoral.machines.children import lineage
from raftoral.machines.records import runs
from raftoral.machines.runs import callback_tokens, restored_runs
from raftoral.replay import history

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftoral.kv import Reader
    from raftoral.machines.cluster.token_secret import TokenSecret
    from raftoral.machines.records.runs import Run
    from raftoral.replay.interpreter import Replay
    from raftoral.replay.waits import CallbackWait

# The two kinds of input, as events: what has reached the run from outside, and what its own steps have returned.
_MESSAGES: Final = (
    history.SignalReceived,
    history.UpdateAnswered,
    history.UpdateAccepted,
    history.CallbackEnded,
)
_RESULTS: Final = (history.ActivityEnded, history.AskEnded, history.ChildEnded)


def derive(key: bytes, run: Run, path: str, request: bytes) -> str:
    """Return the token of the callback at ``path``."""
    # `generation` numbers the run's histories: it grows when the run continues as new or is retried.
    # ``request`` stands for what the callback answers: digests of an approval's request, or of the run's inputs.
    subject = pack_record([run.id, lineage.of_run(run), run.generation, path, request])
    secret = hmac.digest(key, subject, "sha256")[: callback_tokens.SECRET_BYTES]
    return callback_tokens.Token(run.id, run.generation, path, secret).encode()


def input_of(reader: Reader, run: Run) -> bytes:
    """Return the digest of the input with which the run has started, or has last continued as new."""
    started: Any = history.decode(runs.event(reader, run, Position(0)))
    return digest_of("", started.input)


def digest_of(path: str, value: object) -> bytes:
    """Return a digest of a stored value, whatever its classes and the random part of its encryption."""
    data = normalize_packed(pack([path, value], floats=True, bytes_max=2 * history.EVENT_BYTES_MAX))
    return blake2b(data, digest_size=32).digest()


def _inputs(reader: Reader, run: Run, start: int, stop: int) -> Iterator[tuple[int, Any]]:
    """Yield (position, event) for each message and result between two positions of a history."""
    events, _ = runs.page(reader, run, start, stop - start) if start < stop else ([], [])
    for position, data in enumerate(events, start):
        if any(history.is_kind(data, kind) for kind in (*_MESSAGES, *_RESULTS)):
            yield position, history.decode(data)


class Inputs:
    """The digest of a history's inputs. It ignores their order, in which parallel steps may differ."""

    __slots__ = ("_position", "_sum")

    def __init__(self) -> None:
        # `_sum` is the XOR of the digests of the inputs before the history position `_position`.
        self._position = self._sum = 0

    def digest(self, reader: Reader, run: Run) -> bytes:
        """Return the digest, after reading only the events that are new since the last call."""
        # The first call starts from the run's own input.
        if not self._position:
            self._sum = int.from_bytes(input_of(reader, run))
        for _, event in _inputs(reader, run, self._position, run.length):
            # A signal without a payload, or a step without a result, has given the code nothing to put into a request.
            if event.value is not None:
                # XOR makes the result independent of the order.
                self._sum ^= int.from_bytes(digest_of(event.path, event.value))
        self._position = run.length
        return self._sum.to_bytes(32)


def is_tied(reader: Reader, run: Run, replay: Replay, path: str, secret: TokenSecret) -> bool:
    """Return whether a restored run is certain to give a callback the token that it had in the lost cluster.

    This assumes that the messages which the restore has lost were sent again.
    """
    # The time of the restore, until which the lost cluster may have worked.
    restored_at = restored_runs.lost_until(reader)
    # `secret` is the cluster's key for tokens, and `since` the time at which it was created.
    if not secret.data or secret.since >= restored_at:
        return False  # The lost cluster did not have this key.
    # Suppose that the run's start was lost and then repeated, so that its first event (position 0) is from after the
    # restore. It needs the same lineage and the same input as before, which takes three things:
    #   - Its lineage is *inherited*: given by a schedule, a parent, or a row in the application's table of starts.
    #     Otherwise the lineage is the time of the start, which has changed.
    #   - It is no child, whose id has a slash. A parent may pass another input the second time.
    #   - This is its first history. After a continue-as-new, it may have another input too.
    has_same_start = lineage.is_inherited(run) and "/" not in run.id and not run.generation
    if _is_repeated(reader, run, 0) and not has_same_start:
        return False
    # Each input since the restore must be the same as before:
    #   - A result may not be, since a repeated step can return something else.
    #   - A message is. But suppose that the callback is in one of several parallel branches, and another receives the
    #     message. That may happen before the callback is opened one time, and after it the other.
    # `fan_out_of` is 1 if the callback has no branch beside its own.
    is_alone = replay.fan_out_of(path) == 1
    return all(is_alone and isinstance(each, _MESSAGES) for each in _repeated(reader, run, 0))


def is_outdated(reader: Reader, run: Run, callback: CallbackWait) -> bool:
    """Return whether a restored run has had an input since it opened a callback, which the token does not cover."""
    # This is asked when a step is about to send the token out. The request that it sends may depend on such an input,
    # and so differ from the one that the lost cluster has sent with the same token.
    #
    # Find the position at which the callback was opened. If it is not in the history yet, no input can follow it.
    events = enumerate(runs.live_history(reader, run.id))
    openings = (
        position
        for position, data in events
        if history.is_kind(data, history.CallbackOpened)
        and getattr(history.decode(data), "path", "") == callback.path
    )
    return any(_repeated(reader, run, next(openings, run.length)))


def _repeated(reader: Reader, run: Run, start: int) -> list[Any]:
    """Return the inputs from position ``start`` on that have a value, and that were appended after the restore."""
    return [
        event
        for position, event in _inputs(reader, run, start, run.length)
        if event.value is not None and _is_repeated(reader, run, position)
    ]


def _is_repeated(reader: Reader, run: Run, position: int) -> bool:
    """Return whether the event at a position was appended after the restore."""
    # Adding the offset converts from the run's own clock to that of its group's log.
    at = runs.settled_at(reader, run, Position(position)) + run.clock_offset
    return at >= restored_runs.lost_until(reader)
