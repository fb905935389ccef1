"""Which branch holds an accepted update, and which edits a history with responses allows."""

import pytest

from raftoral import (
    Cancelled,
    ForEach,
    LimitExceeded,
    Parallel,
    Race,
    ReceiveSignal,
    Registry,
    RunEnded,
    Sleep,
    Unanswered,
    Update,
    UpdateRefused,
    UsageError,
    Workflow,
    WorkflowFailed,
    durable,
)
from raftoral.ids import RunId
from raftoral.replay import history as h
from raftoral.replay.interpreter import Replay
from raftoral.testing import Request, World, crash_at_every_event, run
from raftoral.testing.histories import begin_of, find_divergence
from raftoral.values.limits import LARGE_BYTES_MAX


def accepts(held, then="1s"):
    """Accept an update into a shared list, and sleep."""
    held.append((yield from Update("add", int).later()))
    yield from Sleep(then)


def fails(flow):
    """Fail after a flow."""
    yield from flow
    raise WorkflowFailed("Broken")


def survives(flow):
    """Return normally from a cancellation."""
    try:
        yield from flow
    except Cancelled:
        return


def group(case, held):
    """Run the branches of a case."""
    match case:
        case "wins":
            yield from Race(None, accepts(held), Sleep("1m"))
        case "succeeds twice nested":
            yield from Parallel(None, Parallel(None, accepts(held)))
        case "is cancelled with the run":
            yield from Race(None, Parallel(None, accepts(held, "1d")), Sleep("2d"))
        case "loses":
            yield from Race(None, accepts(held, "1d"), Sleep("1m"))
        case "loses and returns":
            yield from Race(None, survives(accepts(held, "1d")), Sleep("1m"))
        case "succeeds inside a loser":
            yield from Race(None, Parallel(None, accepts(held), Sleep("1d")), Sleep("1m"))
        case "has a sibling that fails":
            yield from Parallel(None, accepts(held), fails(Sleep("1m")))
        case "fails and is tolerated":
            yield from ForEach(None, [1], lambda _: fails(accepts(held))).tolerate(failures=1)


@durable
def holder(case: str):
    """Respond after the group, if the sender still waits."""
    held = []
    try:
        yield from group(case, held)
    finally:
        yield from Sleep("1s")
        if held[0].is_open:
            yield from held[0].respond(1)


KEPT = ["wins", "succeeds twice nested", "is cancelled with the run"]
LOST = [
    "loses",
    "loses and returns",
    "succeeds inside a loser",
    "has a sibling that fails",
    "fails and is tolerated",
]


@pytest.mark.long
@pytest.mark.parametrize("case", KEPT + LOST)
def test_an_update_is_abandoned_only_if_its_branch_gives_no_result(case):
    """The history is the same after any crash, and replays in the debugger's mode."""
    options = {"cancel_after": "1h"} if "cancelled" in case else {}
    tested = crash_at_every_event(holder, case, updates=[Request("add", 1)], **options)
    ends = [type(e) for e in tested.events if isinstance(e, h.UpdateResponded | h.UpdateAbandoned)]
    assert ends == [h.UpdateResponded if case in KEPT else h.UpdateAbandoned]
    replay = Replay(RunId("run"), begin_of(holder), lockstep=True)
    replay.feed_all(tested.history)
    assert (replay.ended, replay.uncommitted) == (True, [])


def edited(response=1, check=None, *, later=True):
    """Return a workflow that gives one response, which may be an exception."""

    def flow():
        update = Update("add", int, check)
        add = yield from (update.later() if later else update)
        if later:
            is_refusal = isinstance(response, Exception)
            yield from add.refuse(response) if is_refusal else add.respond(response)
        yield from ReceiveSignal("end")

    return Workflow("edited", 1, flow, since=1)


@pytest.mark.parametrize(
    ("old", "new", "words"),
    [
        (edited(check=lambda _: object()), edited(check=lambda _: 1 // 0), None),
        (edited(KeyError("a")), edited(KeyError("b")), None),
        (edited(), edited(2), "`respond#0` has a different value"),
        (edited(), edited(KeyError()), "`respond#0` has a different value"),
        (edited(KeyError()), edited(ValueError()), "`respond#0` has a different value"),
        (
            edited(),
            edited(later=False),
            "`add#0` was an update that responds later and is an update now",
        ),
        (
            edited(later=False),
            edited(),
            "`add#0` was an update and is an update that responds later now",
        ),
    ],
)
def test_a_replay_compares_both_events_and_does_not_call_the_check(old, new, words):
    """Of a refusal, only the name counts."""
    divergence = find_divergence(run(old, updates=[Request("add", 1)]).histories[0], new)
    assert (divergence and divergence.words) == words


def test_a_response_that_cannot_be_stored_is_a_bug():
    """It is raised where the code responds."""
    with pytest.raises(LimitExceeded):
        run(edited("x" * (LARGE_BYTES_MAX + 1_000)), updates=[Request("add", 1)])
    with pytest.raises(UsageError, match="object"):
        run(edited(object()), updates=[Request("add", 1)])


@durable
def pair():
    """Accept two different numbers, and respond only to the second."""
    seen, held = [], []

    def check(number):
        seen.append(number)
        if any(each.value == number for each in held):
            raise WorkflowFailed("Taken")

    for _ in range(2):
        held.append((yield from Update("add", int, check).later()))
    yield from held[1].respond(seen)


def test_a_world_gives_each_outcome():
    """A check may change variables, as any handler may."""
    world = World(Registry(workflows=[pair]), real=True)
    ids = [
        world.update("r", "add", 1, start=pair),
        *(world.update("r", "add", n) for n in (1, 2, 3)),
    ]
    world.run()
    assert world.answer("r", ids.pop(2)) == [1, 1, 2]
    for update_id, error in zip(ids, (Unanswered, UpdateRefused, RunEnded), strict=True):
        with pytest.raises(error):
            world.answer("r", update_id)


@pytest.mark.long
def test_a_request_can_start_the_next_generation():
    """The changes of the check survive a crash."""
    tested = crash_at_every_event(pair, updates=[Request("add", n, start=True) for n in range(4)])
    assert (len(tested.histories), tested.events[-2].value) == (2, [2, 3])
