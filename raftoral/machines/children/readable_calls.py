"""Finds the calls that stay readable when a retry encrypts a run that was not encrypted.

A charge timed out before the cluster had encryption keys, and its retry follows afterwards. The retry must send the
same idempotency key, so the run's Raft group must see that the call is the same. But the group's state machine cannot
decrypt, and so cannot compare an encrypted call with a plain one. So a call that is already stored in plain text is
stored so again, which reveals nothing new.

That holds for the calls of steps, for the idempotency keys that their code has chosen, and for the inputs of children.
The node that executes the run asks `ReadableCalls.fields_of` which fields of an event to leave unencrypted.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.machines.children import earlier_children
from raftoral.machines.records import runs
from raftoral.machines.retry import explicit_keys, outcomes, reuse
from raftoral.replay.history import ChildRequested, decode_lightly

if TYPE_CHECKING:
    from raftoral.kv import Reader
    from raftoral.machines.records.runs import Run
    from raftoral.replay.history import Event

_COMPARED: Final = ("call", "attempted_key")
"""The fields of an event that a group compares: a step's call, and the idempotency key that its code has chosen."""


class ReadableCalls(NamedTuple):
    """Digests of what a run has stored: of its calls and chosen keys, and of its children's names and inputs.

    The digests of encrypted ones are included. They do no harm, since no plain call has them.
    """

    calls: frozenset[str]
    children: frozenset[bytes]

    def has(self, call: bytes) -> bool:
        """Return whether a plain call is already stored."""
        # `identity` is the digest by which calls and chosen keys are both listed here.
        return bool(call) and explicit_keys.identity(call) in self.calls

    def fields_of(self, event: Event) -> list[str]:
        """Return the fields of a plain event that stay readable."""
        # `ChildRequested` is the event that starts a child, and `request_digest` covers its workflow and its input.
        if isinstance(event, ChildRequested):
            return ["input"] if outcomes.request_digest(event) in self.children else []
        return [name for name in _COMPARED if self.has(getattr(event, name, b""))]


def of_run(reader: Reader, run: Run) -> ReadableCalls | None:
    """Return the calls in a run's history and in the records of its retries; None unless some may be plain."""
    # ``was_plain`` marks a run that became encrypted during its life.
    if not (run.was_plain and run.retried):
        return None
    calls: set[str] = set()
    # A retry records the children that the run may request again, and those whose results it will reuse.
    children = {*earlier_children.requests_of(reader, run), *outcomes.requests_of(reader, run)}
    for path, step in reuse.steps_of(reader, run):
        # ``reuse`` has a record of each step that a retry has dropped from the history. A chosen key has a record too,
        # with its digest (`explicit_keys.identity`) in place of a path.
        calls |= {path, step.key, explicit_keys.identity(step.call)}
    # Then the current history. `decode_lightly` leaves the long results of activities as bytes.
    for event in map(decode_lightly, runs.history(reader, run.id)):
        if isinstance(event, ChildRequested):
            children.add(outcomes.request_digest(event))
        calls.update(explicit_keys.identity(getattr(event, name, b"")) for name in _COMPARED)
    return ReadableCalls(frozenset(calls), frozenset(children))
