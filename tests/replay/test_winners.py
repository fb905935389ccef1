"""A decided group delivers its outcome, even if a cancellation arrives while its losers stop."""

import pytest

from raftoral import (
    Cancelled,
    Compute,
    Parallel,
    Race,
    ReceiveSignal,
    Saga,
    Sleep,
    Workflow,
    WorkflowFailed,
)
from raftoral.replay import history as h
from raftoral.replay.interpreter import Replay
from raftoral.replay.rules import CURRENT, RELEASE_0_5
from tests.replay.shapes import start_of

CANCEL = h.CancelRequested("")


def bid():
    """Race a signal against an activity."""
    return (
        yield from Race(None, ReceiveSignal("bid"), Compute("slow", "slow").best_effort())
    ).value


def play(body, *script, rules=CURRENT):
    """End the waits whose paths contain the script's words, in order. Return the history and the open paths."""
    begin = start_of(Workflow("w", 1, body))
    replay, events = Replay("r", begin), []
    for item in (h.RunStarted("w", 1, "", {}, 0, "", 0, rules.number), *script):
        event = item
        if isinstance(item, str):
            wait = next(wait for path, wait in replay.waits.items() if item in path)
            if item == "bid":
                event = h.SignalReceived(wait.path, "s", 7)
            elif item == "sleep":
                event = h.TimerFired(wait.path)
            else:
                event = h.ActivityEnded(wait.path, wait.call, True, None, 1)
        replay.feed(h.encode(event))
        events += [h.encode(event), *replay.uncommitted]
        replay.feed_all(replay.uncommitted)
    debugged = Replay("r", begin, lockstep=True)
    debugged.feed_all(events)
    assert [*debugged.waits] == [*replay.waits]
    replay.close()
    debugged.close()
    return [*map(h.decode, events)], [*replay.waits]


def in_a_race():
    """Pass the winner through another race, whose other branch the cancellation ends first."""
    return (yield from Race(None, Sleep("1h"), bid())).value


def in_two_groups():
    """Pass it through a group that needs all its branches, too."""
    return (yield from Parallel(None, in_a_race()))[0]


def enough():
    """Let the signal be the one success that a group needs."""
    group = Parallel(None, ReceiveSignal("bid"), Compute("slow", "slow").best_effort()).enough(1)
    return (yield from group).values()[0]


def in_enough():
    """Let a race be that success."""
    return (yield from Parallel(None, Sleep("1h"), bid()).enough(1)).values()[0]


def as_an_error():
    """Let the winner raise the signal's value."""

    def refuse():
        raise WorkflowFailed("Low", details={"bid": (yield from ReceiveSignal("bid"))})

    try:
        yield from Race(None, refuse(), Compute("slow", "slow").best_effort())
    except WorkflowFailed as failure:
        return failure.details["bid"]


@pytest.mark.sampled
@pytest.mark.parametrize("shape", [bid, in_a_race, in_two_groups, enough, in_enough, as_an_error])
@pytest.mark.parametrize("stop", [CANCEL, h.HistoryFull()], ids=["cancel", "full"])
def test_the_winner_arrives_and_the_next_wait_is_interrupted(shape, stop):
    """A group that is not decided yet is interrupted itself, as is every group in a run of release 0.5."""

    def body():
        seen = []
        try:
            seen.append((yield from shape()))
            yield from Sleep("1d")
        except Cancelled, WorkflowFailed:
            return seen

    assert play(body, "bid", stop, "slow")[0][-1].value == [7]
    if stop is CANCEL:
        assert play(body, stop, "slow")[0][-1].value == []
        assert play(body, "bid", stop, "slow", rules=RELEASE_0_5)[0][-1].value == []


@pytest.mark.parametrize(("stop", "undone"), [("sleep", True), (CANCEL, False)])
def test_a_branch_that_gets_a_winner_compensates_only_if_it_has_lost(stop, undone):
    """Its code sees the message either way."""
    seen = set()

    def branch():
        yield from Compute("hold", "hold").compensate("free")
        seen.add((yield from bid()))

    def body():
        yield from Saga(Race("outer", branch(), Sleep("1h")))

    _, waits = play(body, "hold", "bid", stop, "slow")
    assert (seen, waits) == ({7}, ["undo/outer[0]/hold"] * undone)


def test_a_group_with_an_interrupted_branch_stays_cancelled():
    """The winner of an inner race does not make up for a missing result."""

    def body():
        yield from Parallel(None, bid(), Sleep("1h"))

    assert play(body, "bid", CANCEL, "slow")[0][-1].status == "cancelled"


def test_a_run_that_is_cancelled_at_a_losers_bug_gets_the_winner_and_does_not_complete():
    """The operator has given it up."""
    seen = set()

    def loser():
        try:
            yield from Sleep("1h")
        finally:
            raise KeyError("bug")

    def body():
        seen.add((yield from Race(None, ReceiveSignal("bid"), loser())).value)

    assert (play(body, "bid", CANCEL)[0][-1].status, seen) == ("cancelled", {7})
