"""The outcome of an update that a test has sent.

An *update* is a message to a run whose sender waits for a response. A test sends it at a virtual time, and asks for the
outcome only at its end. Errors are returned and not raised, so that the test can compare them like responses.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftoral.errors import RunEnded, Unanswered, UsageError, WorkflowFailed

if TYPE_CHECKING:
    from raftoral.testing.world import World


def response_of(world: World, sent: tuple[str, str] | None) -> Any:
    """Return the response to an update, or its sender's error. ``sent`` has its run and its id, if it was sent."""
    if sent is None:
        return WorkflowFailed("RunEnded", "the run ended before the update was sent")
    try:
        return world.answer(*sent)
    except WorkflowFailed as refusal:
        return refusal
    except (Unanswered, RunEnded) as error:
        return WorkflowFailed(type(error).__name__, str(error))
    except UsageError:
        # `World.answer` raises this while the run has not responded.
        return WorkflowFailed("Timeout", "there is no response at the end of the test")
