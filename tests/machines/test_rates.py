"""A queue's rate counts the starts that sessions report, and a session states its lease."""

from random import Random

import pytest

from raftoral.codec import unpack_record
from raftoral.machines.commands import TendQueues
from raftoral.machines.events import Permitted
from raftoral.machines.queues import queues
from raftoral.replay.effects.queues import NO_LIMIT
from tests.machines.queued import Queues


def granted_after(group, ms):
    """Let time pass, and return the calls that the leader then has granted their permits."""
    group.now += ms
    group.apply(TendQueues([], []))
    return [each.number for each in group.events if isinstance(each, Permitted)]


def test_a_call_reserves_its_place_until_it_has_started():
    """A period counts from the report; a release or the end of the session stands for a missing one."""
    group = Queues(rate=2)
    assert group.say("a", *[(n,) for n in range(1, 6)], reports_starts=True) == [1, 2]
    assert Permitted("a", 1, awaits_start=True) in group.events
    assert granted_after(group, 60_000) == []
    group.say("a", started=[1, 1, 5, 99])
    assert granted_after(group, 999) == []
    assert granted_after(group, 1) == [3]
    group.say("a", back=(2,))
    assert granted_after(group, 1_000) == [4]
    group.say("b", (1,), ended=["a"])
    assert granted_after(group, 999) == []
    assert granted_after(group, 1) == [1]


def test_calls_without_a_rate_report_nothing_and_a_rate_can_be_removed():
    """Limits may change while calls are starting."""
    group = Queues()
    group.say("a", (1,), reports_starts=True)
    assert Permitted("a", 1) in group.events
    group.set(rate=1)
    assert group.say("a", (2,), (3,), reports_starts=True) == [2]
    group.set(rate=NO_LIMIT)
    assert group.held() == [1, 2, 3]
    group.say("a", started=[2])
    assert queues.find(group.state, "q").starting == 0


@pytest.mark.in_ci(2)
@pytest.mark.long
@pytest.mark.parametrize("seed", range(5))
def test_no_period_has_more_starts_than_the_rate(seed):
    """Calls start after any delay and report after any other, beside a session of an earlier release."""
    random, rate = Random(seed), seed + 1
    group, starts, unstarted, unreported = Queues(rate=rate), [], [], []

    def note_grants():
        for each in group.events:
            if isinstance(each, Permitted) and each.awaits_start:
                unstarted.append(each.number)
            elif isinstance(each, Permitted):
                starts.append(group.now)

    for number in range(150):
        session = random.choice(["new", "new", "old"])
        group.say(session, (number, "", 5, number), reports_starts=session == "new")
        note_grants()
        granted_after(group, random.choice([0, 100, 700]))
        note_grants()
        while unstarted and random.random() < 0.5:
            starts.append(group.now)
            unreported.append(unstarted.pop(random.randrange(len(unstarted))))
        if unreported and random.random() < 0.5:
            done = [unreported.pop()]
            group.say("new", **random.choice([{"started": done}, {"back": done}]))
            note_grants()
    assert len(starts) > 10 * rate
    assert all(late - early >= 1_000 for early, late in zip(starts, starts[rate:], strict=False))


def test_turns_of_earlier_releases_store_what_those_stored():
    """The new fields are written only when they are in use."""
    group = Queues(rate=1)
    group.say("a", (1,), (2,))
    lengths = {
        prefix: {len(unpack_record(data)) for _, data in group.state.scan(prefix)}
        for prefix in (b"q/q/", b"q/s/", b"q/t/", b"q/h/")
    }
    assert lengths == {b"q/q/": {5}, b"q/s/": {3}, b"q/t/": {3}, b"q/h/": {3}}
    assert queues.session(group.state, "a").lapses_after_s == 12
    group.say("a", lease=62_000)
    assert queues.session(group.state, "a").lapses_after_s == 66


@pytest.mark.parametrize("between", [{"rate": 1}, {"concurrency": 0}])
@pytest.mark.parametrize("cluster_format", [4, 5])
def test_a_restored_rate_counts_the_earlier_starts(between, cluster_format):
    """Release 0.5 forgets them, so a cluster that may have such nodes does too."""
    group = Queues(rate=2)
    group.cluster_format = cluster_format
    group.say("a", (1,))
    group.now += 300
    group.say("a", (2,), (3,), (4,))
    group.set(**between)
    group.set(rate=2)
    assert (group.held() == [1, 2]) == (cluster_format == 5)
    if cluster_format == 5:
        assert [granted_after(group, ms) for ms in (699, 1, 299, 1)] == [[], [3], [], [4]]
