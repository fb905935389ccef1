"""The check of the mixed workload accepts one kind of failed run, and no other."""

import pytest

from raftoral.replay.history import ActivityEnded, CancelRequested, decode, encode
from raftoral.replay.interpreter import Replay
from tests.harness.chaos.mixed import fails_during_cancellation
from tests.harness.sim.stack.flows import steps
from tests.replay.shapes import start_of, started

BUSY = ["Busy", "try again", {}, "", {"classes": [], "traceback": ""}]


def history_of(story):
    """Return the history of `steps` whose events commit in this order."""
    replay, history = Replay("r", start_of(steps)), [started(steps, n=0)]
    replay.feed(history[0])
    for word in story.split():
        if word == "cancel":
            data = encode(CancelRequested("stop"))
        elif word == "work":
            data = encode(ActivityEnded("turn-0/work", replay.waiting.call, True, 1, 1))
        elif word == "flaky":
            data = encode(ActivityEnded("flaky", replay.waiting.call, False, BUSY, 1))
        else:
            data = replay.outbox[0]
        replay.feed(data)
        history.append(data)
    return [decode(each) for each in history]


@pytest.mark.parametrize(
    ("story", "is_accepted"),
    [
        ("checkpoint work checkpoint cancel flaky end", True),
        ("checkpoint work cancel checkpoint flaky end", True),
        ("checkpoint work checkpoint flaky end", False),
        ("checkpoint work checkpoint flaky cancel end", False),
    ],
)
def test_a_run_may_fail_only_if_the_cancellation_met_its_failing_step(story, is_accepted):
    """A cancellation can take the place of a checkpoint that is in flight."""
    events = history_of(story)
    assert events[-1].status == "failed"
    assert fails_during_cancellation(events) == is_accepted
