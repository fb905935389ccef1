"""Fair queues, and runs and children in queues, work in a test as on a node."""

import pytest

from raftoral import (
    CallWorkflow,
    Compute,
    Flow,
    ForEach,
    Now,
    Parallel,
    Queue,
    Registry,
    WorkflowFailed,
    durable,
)
from raftoral.testing import Takes, World, run
from raftoral.testing.world import START_TIME

MOCKS = {"work": Takes("10s")}


@durable
def job(customer: str) -> Flow[None]:
    """Make one call."""
    yield from Compute("work", "work", customer)


def in_order(make, customers, **options):
    """Return the order in which the effects of these customers work, and the seconds that all take."""

    @durable
    def many() -> Flow[float]:
        start = yield from Now()
        yield from ForEach("each", [*customers], make)
        return ((yield from Now()) - start).total_seconds()

    tested = run(many, mocks=MOCKS, children=[job], **options)
    return "".join(args[0] for _, args in tested.calls), tested.result


@pytest.mark.parametrize(
    ("fair", "order"),
    [
        (True, "abcaba"),
        pytest.param(False, "aaabbc", marks=pytest.mark.warns("has no effect in queue")),
    ],
)
def test_the_keys_of_steps_take_turns(fair, order):
    """Only in a fair queue."""
    queue = Queue("q", concurrency=1, fair=fair)

    def step(customer):
        return Compute("work", "work", customer).queue(queue, key=customer)

    assert in_order(step, "aaabbc") == (order, 60)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("queue", "seconds"),
    [(Queue("q", concurrency=2), 20), (Queue("q", rate=2, per="1m"), 70), ("q", 40), ("other", 10)],
)
def test_children_wait_in_their_queue(queue, seconds):
    """Its limits come from the code or the registry. Without any, nothing waits."""
    registry = Registry(queues=[Queue("q", concurrency=1)] if queue == "q" else [])

    def child(customer):
        return CallWorkflow("job", job, customer).queue(queue)

    assert in_order(child, "abcd", registry=registry) == ("abcd", seconds)


def test_steps_and_children_share_the_permits_of_one_queue():
    """They do not each get the whole limit."""
    queue = Queue("q", concurrency=1)

    def both(customer):
        step = Compute("work", "work", customer).queue(queue)
        return Parallel("both", step, CallWorkflow("job", job, customer).queue(queue))

    assert in_order(both, "a") == ("aa", 20)


def test_whole_runs_take_turns_also_through_a_crash():
    """Their permits are in the group's state."""
    world, queue = (
        World(Registry(workflows=[job]), mocks=MOCKS, real=True),
        Queue("q", concurrency=1, fair=True),
    )
    for number, customer in enumerate("aaabb"):
        world.start(job, customer, run_id=f"r{number}", queue=queue, key=customer)
    world.at("15s", lambda: world.crash(rejoin=True))
    world.run()
    ends = sorted(range(5), key=lambda number: world.times(f"r{number}")[-1])
    assert "".join("aaabb"[number] for number in ends) == "aabab"
    assert (world.clock - START_TIME) // 1_000 == 50


def test_a_child_in_the_queue_of_its_parent_fails_the_test():
    """It would wait forever on a node whose queue is full."""

    @durable
    def parent() -> Flow[None]:
        yield from CallWorkflow("job", job, "a").queue("q")

    world = World(Registry(workflows=[parent, job]), mocks=MOCKS, real=True)
    world.start(parent, queue="q")
    world.run()
    with pytest.raises(WorkflowFailed, match="run run keeps a permit of that queue"):
        world.result()
