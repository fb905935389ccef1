"""What the author of an activity has said about attempting it again.

``@activity`` has two flags for that. After a refused connection, a single request has done nothing, so ``retry=True``
is enough. After a timeout it may have charged the card, so another attempt needs ``idempotent=True``.
`raftoral.owner.failure_table` compares the declaration with the error.
"""

from __future__ import annotations

from enum import IntEnum
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from raftoral.replay.effects.activities import Activity, Invocation


class Repetition(IntEnum):
    """When an activity may be attempted again after an error. Each value allows what the one before it allows."""

    NEVER = 0
    AFTER_REFUSAL = 1
    """``retry=True``: after a temporary refusal, which shows that the attempt has done nothing."""
    ALWAYS = 2
    """``idempotent=True``: also after an attempt that may have done the work."""

    @classmethod
    def of(cls, declaring: Activity[..., Any] | Invocation) -> Repetition:
        """Return what an activity declares.

        An `Invocation`, one call of an activity, has the same two flags, as far as the calling code knows them.
        """
        if declaring.idempotent:
            return cls.ALWAYS
        return cls.AFTER_REFUSAL if declaring.retry else cls.NEVER
