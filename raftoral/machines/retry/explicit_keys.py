"""Renews the idempotency keys that the code has chosen, for every step that sends them.

A service knows a key, not the path of a step. So when a retry renews the key of one step, it also stores that renewal
under the key's `identity`. That includes the activity, since one order id may serve as the key for several services.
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
    """Return the path of the record for an `ActivityEnded.attempted_key`, which no step has; empty without a key."""
    return f"\1{digest(stored)}" if stored else ""


def digest(stored: bytes) -> str:
    """Return what stands for an `ActivityEnded.attempted_key` in any run."""
    return digest_of(normalize_packed(stored).hex())


def to_send(reader: Reader, run: Run, path: str, key: str, stored: bytes) -> str:
    """Return the idempotency key of a step whose code has chosen ``key``. ``stored`` is as in `identity`."""
    renewal = _renewal(reader, run, path, stored)
    return f"{key}/retry-{renewal}" if renewal else key


def _renewal(reader: Reader, run: Run, path: str, stored: bytes) -> int:
    own = reuse.find(reader, run.id, path)
    if own and (own.answer or own.outcome):
        return own.renewal  # It may have worked under that key.
    shared = reuse.find(reader, run.id, identity(stored))
    return max((each.renewal for each in (own, shared) if each), default=0)


def _keyed_ends(events: Sequence[Event]) -> list[ActivityEnded]:
    ends = (each for each in events if isinstance(each, ActivityEnded) and each.attempted_key)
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
    """Complete the records that a retry has stored for steps. ``sent`` holds the `renewals` from before that."""
    if not sent:
        return
    outcomes, undone, ends = step_outcomes(events), compensated_steps(events), _keyed_ends(events)
    undone_work = {_work(end) for end in ends if end.path in undone}
    renewed, in_use = set[str](), set[str]()
    for end in ends:
        key, step = identity(end.attempted_key), reuse.find(context.txn, run.id, end.path)
        is_undone = _work(end) in undone_work
        if step and step.outcome and is_undone:
            step = new_key  # Another step has made the same request, and has compensated it.
        if step and step.renewal == new_key.renewal:
            renewed.add(key)
        elif outcomes[end.path].may_have_effect and not (is_undone or end.path.startswith(UNDO)):
            in_use.add(key)
        if step:
            renewal = max(step.renewal, sent[end.path])
            reuse.put(context, run, end.path, step._replace(renewal=renewal, key=key))
    for key in sorted(renewed - in_use):
        reuse.put(context, run, key, new_key)


def spent(events: Sequence[Event], undone_by_hand: Collection[str]) -> set[str]:
    """Return the `digest` of each key whose work was undone, and of those compensations' keys."""
    outcomes, ends = step_outcomes(events), _keyed_ends(events)
    undone = {*compensated_steps(events), *undone_by_hand}
    undone_work = {_work(end) for end in ends if end.path.removeprefix(UNDO) in undone}
    lasting = (
        end for end in ends if _work(end) not in undone_work and outcomes[end.path].may_have_effect
    )
    keys = {digest(end.attempted_key) for end in ends if _work(end) in undone_work}
    return keys - {digest(end.attempted_key) for end in lasting}


def _work(end: ActivityEnded) -> tuple[str, bytes]:
    return identity(end.attempted_key), normalize_packed(end.call)
