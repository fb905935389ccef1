"""The order in which a fair queue grants its permits, and the stored state of queued children."""

from collections import Counter
from random import Random

import pytest

from raftoral.codec import pack_record
from raftoral.ids import Index, Millis
from raftoral.machines.commands import MessagesDone, TendQueues
from raftoral.machines.context import CommandContext
from raftoral.machines.events import Permitted
from raftoral.machines.queues import queues
from raftoral.machines.rebootstrap import reconcile
from raftoral.replay.effects.queues import NO_LIMIT
from raftoral.replay.history import ChildRequested
from tests.machines.group import Group
from tests.machines.queued import Queues


class Callers(Queues):
    """A queue whose calls are letters: the key. A capital has a higher priority, and ``_`` has no key."""

    def __init__(self, **limits):
        self.calls, self.running, self.order = {}, [], ""
        super().__init__(**limits)

    def apply(self, command, at=None):
        """Apply a command, and note the calls that it starts."""
        result = super().apply(command, at)
        granted = [each.number for each in self.events if isinstance(each, Permitted)]
        self.running += granted
        self.order += "".join(self.calls[each] for each in granted)
        return result

    def call(self, letters):
        """Enqueue calls, oldest first."""
        new = dict(enumerate(letters, len(self.calls) + 1))
        self.calls |= new
        asks = [(n, key.lower().strip("_"), 1 if key.isupper() else 5, n) for n, key in new.items()]
        self.say("a", *asks)

    def finish(self, count=NO_LIMIT):
        """End calls in the order of their starts, and return that order so far."""
        while self.running and (count := count - 1) >= 0:
            self.say("a", back=(self.running.pop(0),))
        return self.order


@pytest.mark.parametrize(
    ("limits", "calls", "order"),
    [
        ({"concurrency": 1}, "aaabbc", "abcaba"),
        ({"concurrency": 1}, "aaAAbB", "ABAbaa"),
        ({"concurrency": 1}, "___ab", "_ab__"),
        ({"concurrency": 4, "per_key": 1}, "aaab", "abaa"),
        ({"concurrency": 1, "fair": False}, "aaabbc", "aaabbc"),
    ],
)
def test_keys_take_turns_within_a_priority(limits, calls, order):
    """Calls without a key are one key."""
    group = Callers(**{"fair": True, **limits})
    group.call(calls)
    assert group.finish() == order


def test_a_key_alone_gets_all_permits_and_a_second_one_its_half():
    """Also if the first one's calls are slow."""
    group = Callers(concurrency=4, fair=True)
    group.call("a" * 9)
    group.call("b" * 9)
    assert group.finish(2) == "aaaabb"
    for _ in range(5):
        group.say("a", back=(group.running.pop(),))
    assert group.order == "aaaabb" + "bbbbb"


def test_keys_share_a_rate_by_starts_however_many_calls_they_have_running():
    """Without a limit on concurrency, a running call takes nothing from others."""
    group = Callers(rate=2, fair=True)
    for letters in "a" * 9, "", "b" * 9, "", "":
        group.call(letters)
        group.now += 1_000
        group.apply(TendQueues([], []))
    assert group.order == "aaaaaa" + "ababab"


def test_a_stream_of_new_keys_does_not_starve_an_old_one():
    """A new key joins the end of the round."""
    group = Callers(concurrency=1, fair=True)
    group.call("aaaa")
    for key in "bcdefghi":
        group.call(key)
        group.finish(1)
    assert group.order.count("a") == 4


def test_fairness_can_be_switched_while_the_queue_is_full():
    """Switching it off leaves the bytes of a queue that never was fair, which release 0.4 reads."""
    group, plain = Callers(concurrency=1), Callers(concurrency=1)
    for each in group, plain:
        each.call("aaaabbbb")
    group.set(concurrency=1, fair=True)
    group.set(concurrency=1)
    plain.set(concurrency=1)
    assert [*group.state.scan(b"q/")] == [*plain.state.scan(b"q/")]
    assert plain.state.get(b"q/q/q") == pack_record([[1, NO_LIMIT, 1_000, NO_LIMIT], None, 1, 7, 0])
    group.set(concurrency=1, fair=True)
    assert group.finish(3) == "aaba"
    group.set(concurrency=1)
    assert group.finish() == "aaba" + "abbb"


def test_the_permits_of_a_lost_node_no_longer_count_against_their_key():
    """Its key is served first again."""
    group = Callers(concurrency=3, fair=True)
    group.calls = {1: "a", 2: "a"}
    group.say("lost", (1, "a"), (2, "a"))
    group.call("bbbaa")
    group.apply(TendQueues(["lost"], [1]))
    assert group.order == "aab" + "ab"


def test_a_request_id_tells_fair_limits_from_others():
    """A repeated request is accepted, and another one with its id is not."""
    group, request = Queues(), {"request": "x", "compared": True}
    assert group.set(fair=True, **request) == group.set(fair=True, **request) == ["ok", "set"]
    assert group.set(**request)[:2] == ["refused", "run_conflict"]


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(4))
def test_random_calls_and_limits_keep_the_limits_and_leave_nothing(seed):
    """No call waits without need, and each starts once."""
    random, group = Random(seed), Callers(concurrency=2, fair=True)
    for _ in range(60):
        if random.random() < 0.2:
            limits = {each: random.choice((1, 2, NO_LIMIT)) for each in ("concurrency", "per_key")}
            group.set(**limits, fair=random.random() < 0.7)
        group.call(random.choices("aaAbBc_", k=random.randrange(4)))
        random.shuffle(group.running)
        group.finish(random.randrange(3))
        queue = queues.find(group.state, "q")
        assert queue.granted == len(group.running)
        if queue.granted < queue.limits.concurrency:
            held = Counter(group.calls[each].lower() for each in group.running)
            for key in Counter(group.calls.values()) - Counter(group.order):
                assert key != "_"
                assert held[key.lower()] >= queue.limits.per_key
    assert sorted(group.finish()) == sorted(group.calls.values())
    group.apply(TendQueues(["a"], [group.turns["a"]]))
    assert [key for key, _ in group.state.scan(b"q/")] == [b"q/q/q"]


# ------------------------------------------------------------------ children
CHILD = ChildRequested("kid", "r/0/kid", "w", 0, {}, "cancel", False, False, "q", "ann", 3, "")


def test_a_restore_requests_a_lost_child_in_its_queue():
    """The child's group may have lost a start that it had acknowledged."""
    group = Group()
    group.start()
    group.settle(CHILD)
    group.apply(MessagesDone([*group.waiting()]))
    reconcile(CommandContext(group.state, Index(group.index + 1), Millis(group.now)))
    (begin,) = group.waiting().values()
    assert (begin.queue, begin.key, begin.priority) == ("q", "ann", 3)


@pytest.mark.parametrize("wrong", [{"queue": "a/b"}, {"priority": 0}, {"limits": "1"}, {"key": 7}])
def test_a_child_with_an_invalid_place_is_refused(wrong):
    """Nothing reaches the send queue."""
    group = Group()
    group.start()
    assert group.settle(CHILD._replace(**wrong))[:2] == ["refused", "usage"]
    assert not group.waiting()
