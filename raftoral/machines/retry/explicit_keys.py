"""Renews an idempotency key that the code has chosen, for every step that sends that key.

A step calls `charge` with the *explicit* key ``order-7``, and is declined. The provider would repeat that response for
the same key. So ``retry --new-key`` *renews* the key, and the step sends ``order-7/retry-1``. The number, called the
*renewal*, is that of the history which the retry has started. It is 1 after a run's first retry.

Suppose that the retried code takes another branch, in which another step calls `charge` with ``order-7``. The provider
knows keys, not steps, so that step needs the renewal too. A retry therefore stores a renewal twice: in the record of
the step (`raftoral.machines.retry.reuse`), and in a shared record under the key's `identity`. The identity includes the
activity, since one order id may serve as the key for several services.

A step's record (`ReusableStep`) is what a retry keeps of a step that it drops from the history. A step's work *stands*
if it may have taken effect, and no compensation (such as a refund) has undone it. A key under which work stands must
not be renewed for other steps: the provider would take them for new requests, and charge twice. So if the first retry
renews the key of step A, and step B has sent that key too:

    B's work          A's record   shared record   any other step then sends
    had no effect     renewal 1    renewal 1       order-7/retry-1
    stands            renewal 1    none            order-7

A *stored* key is the activity's name and the key, packed as the step's event has them (`ActivityEnded.attempted_key`).
A new run that forks or replaces this one must renew some keys too, and `spent` says which.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.codec import normalize_packed
from raftoral.ids import digest_of
from raftoral.machines.retry import reuse
from raftoral.machines.retry.truncation import compensated_steps
from raftoral.replay.attempt_outcomes import step_outcomes
from raftoral.replay.effects.sagas import OUTCOME, UNDO
from raftoral.replay.history import ActivityEnded

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from raftoral.kv import Reader
    from raftoral.machines.context import CommandContext
    from raftoral.machines.records.runs import Run
    from raftoral.machines.retry.reuse import ReusableStep
    from raftoral.replay.history import Event


def identity(stored: bytes) -> str:
    """Return the name of a stored key's shared record; "" without a key.

    Shared records are stored among those of steps, whose names are their paths. The first character keeps them apart.
    """
    # The prefix is the control character U+0001.
    return f"\1{digest(stored)}" if stored else ""


def digest(stored: bytes) -> str:
    """Return the digest of a stored key. It is the same in every run."""
    return digest_of(normalize_packed(stored).hex())


def to_send(reader: Reader, run: Run, path: str, key: str, stored: bytes) -> str:
    """Return the ``key`` that a step has chosen, with its renewal if it has one. ``stored`` is its stored form."""
    renewal = _renewal(reader, run, path, stored)
    return f"{key}/retry-{renewal}" if renewal else key


def _renewal(reader: Reader, run: Run, path: str, stored: bytes) -> int:
    """Return the renewal with which the step at ``path`` sends a key, or 0."""
    own = reuse.find(reader, run.id, path)
    # Suppose that this step timed out with `order-7`, and that a retry has renewed that key for another step. The
    # provider may have charged under the old key, so this step must send that again. Its record then has an `outcome`.
    # The same holds for a step that has an `answer`, an earlier end which the retry reuses.
    if own and (own.answer or own.outcome):
        return own.renewal
    shared = reuse.find(reader, run.id, identity(stored))
    # Renewals grow with each retry, so the greater one is the newer.
    return max((each.renewal for each in (own, shared) if each), default=0)


def _keyed_ends(events: Sequence[Event]) -> list[ActivityEnded]:
    """Return the ends of the steps with an explicit key, except the checks of an unknown outcome."""
    ends = (each for each in events if isinstance(each, ActivityEnded) and each.attempted_key)
    # A step that timed out is repeated before it is compensated, to learn whether it took effect. That check has a path
    # like `undo/charge#outcome`.
    return [end for end in ends if not end.path.endswith(OUTCOME)]


def renewals(reader: Reader, run: Run, events: Sequence[Event]) -> dict[str, int]:
    """Return the renewal with which each step of an ended history has sent its explicit key."""
    return {
        end.path: _renewal(reader, run, end.path, end.attempted_key) for end in _keyed_ends(events)
    }


def record(
    context: CommandContext,
    run: Run,
    events: Sequence[Event],
    sent: Mapping[str, int],
    new_key: ReusableStep,
) -> None:
    """Add the explicit keys to the records that a retry has just stored for steps, and store the shared records.

    ``sent`` holds the `renewals` from before the retry. ``new_key`` is the record that gives a step a new key.
    """
    # No step has an explicit key.
    if not sent:
        return
    # ``outcomes`` says of each step, by path, whether it may have had an effect. ``undone`` has the compensated steps.
    outcomes, undone = step_outcomes(events), compensated_steps(events)
    ends = _keyed_ends(events)
    undone_requests = {_request_of(end) for end in ends if end.path in undone}
    # The identities of the keys that this retry renews, and of those under which work may still stand.
    renewed, in_use = set[str](), set[str]()
    for end in ends:
        key = identity(end.attempted_key)
        step = reuse.find(context.txn, run.id, end.path)
        is_undone = _request_of(end) in undone_requests
        is_compensation = end.path.startswith(UNDO)
        # Suppose that two steps have sent the same charge under one key, and one of them was refunded. The service has
        # charged once, so the refund has undone both. The other step therefore needs a new key too, although its record
        # says that it may have taken effect (`outcome`).
        if step and step.outcome and is_undone:
            step = new_key
        # `new_key` has the number of this retry, so an equal renewal means that this retry has renewed the step's key.
        if step and step.renewal == new_key.renewal:
            renewed.add(key)
        # Otherwise the key is in use if the step's work stands. A compensation leaves no work standing.
        elif outcomes[end.path].may_have_effect and not (is_undone or is_compensation):
            in_use.add(key)
        if step:
            # The step may have sent its key with a renewal from a shared record. Copy that into its own record, so that
            # it does not go back to an older key.
            renewal = max(step.renewal, sent[end.path])
            reuse.put(context, run, end.path, step._replace(renewal=renewal, key=key))
    # Share each renewal with all steps that send the key, unless work under that key stands. In that case only the step
    # that needed the renewal has it, in its own record.
    for key in sorted(renewed - in_use):
        reuse.put(context, run, key, new_key)


def spent(events: Sequence[Event], undone_by_hand: Collection[str]) -> set[str]:
    """Return the `digest` of each key under which all work was compensated, and of those compensations' own keys.

    A run that replaces or forks this one must renew those keys, or the service would skip its work as a duplicate.
    ``undone_by_hand`` has the steps that an operator has compensated.
    """
    outcomes, ends = step_outcomes(events), _keyed_ends(events)
    undone = {*compensated_steps(events), *undone_by_hand}
    # The compensation of `charge` has the path `undo/charge`. So if `charge` is undone, this has the requests of both.
    undone_requests = {_request_of(end) for end in ends if end.path.removeprefix(UNDO) in undone}
    # The steps whose work may still stand. Their keys are not spent.
    lasting = (
        end
        for end in ends
        if _request_of(end) not in undone_requests and outcomes[end.path].may_have_effect
    )
    undone_keys = {digest(end.attempted_key) for end in ends if _request_of(end) in undone_requests}
    return undone_keys - {digest(end.attempted_key) for end in lasting}


def _request_of(end: ActivityEnded) -> tuple[str, bytes]:
    """Return what a service sees of a step: its key and its call. Two steps that agree in both are one request."""
    return identity(end.attempted_key), normalize_packed(end.call)
