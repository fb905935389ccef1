"""Finds the queue options of a start, a step or a child that do not have their stated effect.

A queue limits how many *calls* (runs or steps) go on at once. A call may pass a *key*, such as a customer's id.

Suppose that a queue has ``per_key=1``, so that each customer's orders run one after another. A start that passes no key
escapes that limit, and nothing fails: the orders just run at once. The functions here yield warnings for such mistakes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal, TypeAlias

from raftoral.replay.effects.queues import NO_LIMIT, PRIORITY, Limits

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftoral.replay.effects.queues import Queue

Queued: TypeAlias = Literal["start", "step", "child"]
"""What waits in a queue: a run that a caller starts, a workflow's call of an activity, or a child workflow."""

_WHERE_KEYS_GO = {
    "start": "pass `key` with the queue",
    "child": "write `.queue(..., key=...)`",
    "step": 'write `.queue(..., key=...)`, or name the argument in `@activity(..., key="customer")`',
}
"""How to pass a key, for each kind of call."""


def without_queue(key: object, priority: int) -> Iterator[str]:
    """Yield the warnings of a start that names no queue."""
    # `PRIORITY` is the default priority.
    for option, is_given in (("key", key != ""), ("priority", priority != PRIORITY)):
        if is_given:
            yield (
                f"`{option}` has no effect, because this start names no queue; pass `queue` too. "
                "If a task's decorator has that queue, remove it there"
            )


def in_queue(
    what: Queued,
    name: str,
    has_key: bool,
    stated: Limits | None,
    registered: Queue | None,
    current: Limits | None = None,
) -> Iterator[str]:
    """Yield the warnings of a call in the queue ``name``.

    The queue's limits are known from up to three sources. ``stated`` are those of a `Queue` object that the call
    passes, ``registered`` is the registry's queue of that name, and ``current`` are the limits in force in the cluster.
    """
    # `Limits()` has no limit set, as for `Queue("mail")`. From a start or a child, that only names the queue. From a
    # step, it declares that the queue has no limits.
    if what != "step" and stated == Limits():
        stated = None
    # The call and the registry disagree. A step's limits then win, while those of a start or a child lose.
    if stated and registered and stated != registered.limits:
        effect = "replace" if what == "step" else "are ignored in favour of"
        yield (
            f"the limits in a {what}'s `Queue` {effect} those that the registry has for queue {name}; "
            f'pass the registered `Queue`, or only its name, "{name}"'
        )
        return
    # Each of the three sources may be None.
    known = [each for each in (stated, registered and registered.limits, current) if each]
    yield from _about_key(what, name, has_key, known)


def _about_key(what: Queued, name: str, has_key: bool, known: list[Limits]) -> Iterator[str]:
    """Yield a warning if a call lacks a key that the queue needs, or has one that the queue does not use.

    Three options use keys. ``per_key`` limits how many calls of one key run at once, ``rate_per_key`` how often they
    start, and ``fair`` lets the keys take turns. An option counts if any of the ``known`` limits has it.
    """
    has_per_key = any(each.per_key != NO_LIMIT for each in known)
    has_key_rate = any(each.has_key_rate for each in known)
    uses_keys = has_per_key or has_key_rate or any(each.fair for each in known)
    if has_per_key and not has_key:
        yield f"`per_key` of queue {name} does not limit a {what} without a key; {_WHERE_KEYS_GO[what]}"
    elif has_key_rate and not has_key:
        yield f"each {what} without a key shares one `rate_per_key` of queue {name}; {_WHERE_KEYS_GO[what]}"
    # If no limits are known, the queue may well use the key.
    elif has_key and known and not uses_keys:
        advice = "give the queue `per_key`, `rate_per_key` or `fair`"
        # The caller may have expected `rate` to apply to each key.
        if any(each.rate != NO_LIMIT for each in known):
            advice = "its `rate` covers all keys together. For a rate of each key, give it `rate_per_key`"
        yield f"the key of a {what} has no effect in queue {name}; {advice}"
