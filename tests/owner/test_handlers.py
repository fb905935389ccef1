"""An update's handler may change the workflow's variables, as in release 0.4, and no replay loses the change."""

import asyncio
from collections import defaultdict

import pytest

from raftoral import (
    Callback,
    Cancelled,
    Parallel,
    Registry,
    Update,
    WorkflowFailed,
    durable,
    run_version,
)
from raftoral.codec import pack
from raftoral.errors import NonDeterminismError
from raftoral.ids import Index, RunId, Version
from raftoral.machines import commands
from raftoral.machines.records import runs
from raftoral.machines.runs import callback_holders, update_mail
from raftoral.owner import capacity
from raftoral.owner.snapshot import Snapshot
from raftoral.owner.updates import CHECKED_ITEMS_MAX
from raftoral.replay.history import UpdateAnswered, decode, is_kind
from raftoral.replay.interpreter import advance
from raftoral.replay.rules import CURRENT, RELEASE_0_4
from raftoral.testing import World
from tests.replay.shapes import start_of
from tests.runtime import executors

R = RunId("r")
sizes = pytest.mark.parametrize("size", [1, CHECKED_ITEMS_MAX])


@durable
def cloakroom(size: int):
    """Hand out two tickets."""
    hooks, tickets, coats = [[] for _ in range(size)], iter(range(100)), defaultdict(list)

    def take(coat):
        if coat == "wet":
            raise WorkflowFailed("Wet")
        if coat == "none":
            return len(hooks)
        coats[coat] = []
        return next(tickets) + run_version()

    for _ in range(3):
        yield from Update("take", str, take)
    return [*coats, next(tickets)]


def served(size, coats):
    """Return a world that has crashed after each update, and the updates in its history."""
    world = World(Registry(workflows=[cloakroom]), real=True)
    world.start(cloakroom, size, run_id=R)
    for coat in coats:
        world.update(R, "take", coat)
        world.run()
        world.crash()
    events = map(decode, runs.history(world.reader, R))
    return world, [each for each in events if isinstance(each, UpdateAnswered)]


@pytest.mark.sampled
@sizes
def test_each_change_survives_a_crash(size):
    """Only a call that was seen to change nothing is not repeated."""
    world, updates = served(size, ["red", "wet", "none", "blue"])
    assert world.result(R) == ["red", "blue", 2]
    assert [each.answer for each in updates if each.ok] == [1, size, 2]
    assert [each.replayed for each in updates] == [True, size > 1, size > 1, True]


@pytest.mark.long
def test_a_large_state_is_not_visited(monkeypatch):
    """After the first change, an update costs no more than its handler."""
    world, _ = served(CHECKED_ITEMS_MAX, ["red"])
    visits, visit = [], Snapshot._visit
    monkeypatch.setattr(Snapshot, "_visit", lambda *args: visits.append(visit(*args)))
    world.update(R, "take", "none")
    world.run()
    assert 0 < len(visits) < 10


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("make_state", "read_only"),
    [
        (lambda: [*range(200_000)], False),
        (lambda: [{"seat": n} for n in range(6_000)], False),
        (lambda: (n for n in range(3)), True),
    ],
    ids=["items", "objects", "unreadable"],
)
def test_no_replay_calls_a_handler_that_changes_nothing(make_state, read_only):
    """So it may read a flag that changes, as in release 0.5."""
    flags = {"sales": True}

    @durable
    def booking():
        state = make_state()
        yield from Update(
            "book", int, lambda _: flags["sales"] and bool(state), read_only=read_only
        )
        return (yield from Update("pay", int))

    world = World(Registry(workflows=[booking], lint=False), real=True)
    world.start(booking, run_id=R)
    for name in ("book", "pay"):
        world.update(R, name, 7)
        world.run()
        flags.clear()
        world.crash()
    assert world.result(R) == 7


def test_a_read_only_handler_may_not_change_a_variable():
    """No replay would repeat the change."""

    @durable
    def booking():
        seats = []
        yield from Update("book", int, seats.append, read_only=True).later()

    world = World(Registry(workflows=[booking], lint=False), real=True)
    world.start(booking, run_id=R)
    world.update(R, "book", 7)
    world.run()
    *_, refusal = map(decode, runs.history(world.reader, R))
    assert refusal.answer[0] == "ImpureHandler"
    assert "`read_only=True`" in refusal.answer[1]


@pytest.mark.sampled
@sizes
def test_refusals_still_cannot_fill_the_history(size, monkeypatch):
    """Once they have used their share, a larger state is checked."""
    monkeypatch.setattr(capacity, "FAILURE_EVENTS_MAX", 1)
    assert len(served(size, ["wet", "wet"])[1]) == 1


def test_code_whose_handler_refuses_a_recorded_change_does_not_replay():
    """It would lose that change."""

    @durable("cloakroom")
    def closed(size: int):
        yield from Update("take", str, int)

    world, _ = served(1, ["red"])
    with pytest.raises(NonDeterminismError, match="a handler that refuses this update"):
        advance(R, start_of(closed), runs.history(world.reader, R))


@durable
def guestbook(size: int):
    """Take an entry while another branch writes one."""
    entries = [None] * size

    def sign(name):
        entries.append(name)
        return len(entries) - size

    def host():
        entries.append((yield from (yield from Callback("host", str)).wait()))

    try:
        yield from Parallel(None, Update("sign", str, sign), host())
    except Cancelled:
        entries.append("closed")
    return entries[size:]


@pytest.mark.sampled
@sizes
@pytest.mark.parametrize("rules", [CURRENT, RELEASE_0_4], ids=lambda each: each.number)
@pytest.mark.parametrize("rival", ["callback", "cancel"])
def test_an_event_that_overtakes_an_update_does_not_see_its_change(size, rules, rival, monkeypatch):
    """The handler has run by then. The response is that of its second call, if the code still waits."""
    # As before format 10, the result enters the history past the update.
    monkeypatch.setattr(callback_holders, "_has_other_inlets", lambda *_: False)

    @executors.run
    async def play():
        async with executors.cluster(executors.registry(guestbook)) as cluster:
            given, commit = pack({"size": size}), cluster.commit
            cluster.do(
                commands.StartRun(
                    R, "guestbook", Version(1), "m", given, Index(0), rules=rules.number
                )
            )
            await asyncio.sleep(1)
            token = decode(runs.history(cluster.leader, R)[-1]).token
            rivals = [
                commands.Cancel(R, "")
                if rival == "cancel"
                else commands.CompleteCallback(token, True, pack("host"))
            ]

            def overtaken(data):
                events = getattr(commands.decode(data), "events", ())
                if rivals and any(is_kind(each, UpdateAnswered) for each in events):
                    commit(rivals.pop().encode())
                return commit(data)

            cluster.commit = overtaken
            cluster.do(commands.Update(R, "sign", "u", pack("guest"), sent=b"digest"))
            await cluster.ended(R)
            expected = ["closed"] if rival == "cancel" else ["host", "guest"]
            assert executors.end(cluster, R).value == expected
            assert (
                advance(R, start_of(guestbook), runs.history(cluster.leader, R)).ended.value
                == expected
            )
            if rival == "callback":
                assert update_mail.answer_of(cluster.leader, R, "u")[:2] == (True, 2)

    play()
