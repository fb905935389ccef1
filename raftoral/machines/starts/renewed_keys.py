"""Renews the idempotency keys that the code has chosen, for a run that does compensated work again.

An order charges a card under the key ``order-7``, fails, and refunds the charge. It is then started again, or *forked*:
copied up to some point of its history, to go on from there. The new run sends ``order-7`` once more. The provider
recognizes the key, and returns the old charge without taking any money.

So a key is *spent* when its work is compensated. A run that replaces or forks another stores how often each key was
spent, and sends ``order-7/redo-1``. Its children inherit the numbers. The key of work that was not compensated is sent
unchanged, so that the service still deduplicates it. A run records its forks, since they may spend the same keys again.

A command carries the numbers as *entries* of the form ``NUMBER DIGEST``, with the digest of a key and its activity.
`raftoral.runtime.control.spent_keys` collects them from related runs. Within one run,
`raftoral.machines.retry.explicit_keys` renews keys for a retry.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from raftoral.errors import UsageError
from raftoral.ids import RunId
from raftoral.machines import keyspace
from raftoral.machines.base import ok_result
from raftoral.machines.context import check_slot
from raftoral.machines.records import runs
from raftoral.machines.retry import explicit_keys, undone_by_hand
from raftoral.replay import history
from raftoral.replay.effects.sagas import UNDO

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from raftoral.kv import Reader
    from raftoral.machines.base import Result
    from raftoral.machines.commands import NoteFork
    from raftoral.machines.context import CommandContext

_ENTRY: Final = re.compile(r"([0-9]{1,9}) ([0-9a-f]{32})")


def to_send(reader: Reader, run_id: RunId, key: str, forms: Iterable[bytes]) -> str:
    """Return the ``key`` that a step's code has chosen, with the suffix for how often it was spent, if ever.

    ``forms`` has the activity's name and the key, packed as a history stores them. There may be a plain form and an
    encrypted one, since the key may have been spent before and after the cluster began to encrypt.
    """
    digests = {*map(explicit_keys.digest, forms)}
    # Each form has its own digest and count. A key that was spent once in each form is sent as `redo-2`.
    number = sum(int(reader.get(keyspace.renewed_key(run_id, each)) or 0) for each in digests)
    return f"{key}/redo-{number}" if number else key


def of_run(reader: Reader, run_id: str) -> list[str]:
    """Return the entries with which a run sends its keys."""
    return _entries(_numbers(reader, RunId(run_id)))


def after_run(reader: Reader, run_id: RunId) -> list[str]:
    """Return the entries for a run that does this one's work again.

    They are this run's own entries, with the number raised by one for each key that this run has spent.
    """
    numbers, stored = _numbers(reader, run_id), runs.history(reader, run_id)
    # The steps that an operator has compensated outside the run.
    by_hand = undone_by_hand.steps(reader, run_id)
    # The path of a compensation starts with `UNDO`. Most histories have none, and so need no decoding.
    if by_hand or any(UNDO.encode() in data for data in stored):
        for digest in explicit_keys.spent([*map(history.decode, stored)], by_hand):
            numbers[digest] = numbers.get(digest, 0) + 1
    return _entries(numbers)


def relatives(reader: Reader, run_id: RunId) -> list[str]:
    """Return the runs that may have spent a run's keys: the run that it was forked from, its forks and its children.

    The children that have completed successfully come last. The order matters because the caller cuts a long list off.
    """
    if (run := runs.find(reader, run_id)) is None:
        return []
    # Decode only the events about children. A child's request and its end have the same step `path`.
    kinds = history.ChildRequested, history.ChildEnded
    events = [
        history.decode(data)
        for data in runs.history(reader, run_id)
        if any(history.is_kind(data, kind) for kind in kinds)
    ]
    completed = {each.path for each in events if isinstance(each, history.ChildEnded) and each.ok}
    children = [each for each in events if isinstance(each, history.ChildRequested)]
    children.sort(key=lambda each: each.path in completed)
    prefix = keyspace.fork_key(run_id, "")
    forks = [key[len(prefix) :].decode() for key, _ in reader.scan(prefix)]
    # `forked_from` is like "order-7@12": the source's id and the position.
    source = [run.forked_from.rpartition("@")[0]] if run.forked_from else []
    return [*source, *forks, *(each.id for each in children)]


def note_fork(context: CommandContext, command: NoteFork) -> Result:
    """Record a fork of a run, unless that run is gone."""
    fork_id = runs.check_run_id(command.fork_id)
    # Refuse the command if the id belongs to another Raft group.
    check_slot(context.txn, runs.check_known_id(command.run_id))
    if runs.find(context.txn, command.run_id) is not None:
        context.txn.put(keyspace.fork_key(command.run_id, fork_id), b"")
    return ok_result()


def store(context: CommandContext, run_id: RunId, entries: Iterable[str]) -> None:
    """Give a run some entries. Of several for one key, the highest number applies."""
    for entry in entries:
        if (match := _ENTRY.fullmatch(entry)) is None:
            raise UsageError(f"{entry!r:.60} is no renewal of a key")
        number, digest = match.groups()
        key = keyspace.renewed_key(run_id, digest)
        if int(number) > int(context.txn.get(key) or 0):
            context.txn.put(key, number.encode())


def _numbers(reader: Reader, run_id: RunId) -> dict[str, int]:
    """Return how often each key was spent before this run, by the key's digest."""
    prefix = keyspace.renewed_key(run_id, "")
    return {key[len(prefix) :].decode(): int(number) for key, number in reader.scan(prefix)}


def _entries(numbers: Mapping[str, int]) -> list[str]:
    return [f"{number} {digest}" for digest, number in sorted(numbers.items())]
