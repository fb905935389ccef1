"""A start that is given an older function must name its version, since it would take the newer one."""

import pytest

from raftoral import (
    BlockingNode,
    CallWorkflow,
    Client,
    ReceiveSignal,
    Registry,
    RunRef,
    StartWorkflow,
    UsageError,
    activity,
    durable,
)
from raftoral.testing import World
from raftoral.transactions.outbox import start_message

ADVICE = r"another function serves version 2.*`pay_1\.at\(1\)`"


@durable("pay")
def pay_1():
    """The older function."""
    yield from ReceiveSignal("go").timeout("1s")
    return 1


@durable("pay", version=2, since=2)
def pay_2():
    """The newer one."""
    yield from ReceiveSignal("go").timeout("1s")
    return 2


STEPS = {
    "call": lambda function: CallWorkflow("kid", function),
    "start": lambda function: StartWorkflow("kid", function),
    "signal": lambda function: RunRef("other").signal("go", start=function),
}


def world_with(step, function, *registered):
    """Return a world in which a parent has yielded a step with a function, under a handler."""

    @durable
    def parent():
        try:
            yield from STEPS[step](function)
        except UsageError:
            return "fallback"
        return "started"

    world = World(Registry(workflows=[parent, *registered], lint=False), real=True)
    world.start(parent)
    world.run()
    return world


@pytest.mark.parametrize("step", STEPS)
def test_a_parent_parks_before_the_step(step):
    """Its code sees no error. A pin, the newest function, or a registry without that is accepted."""
    with pytest.raises(UsageError, match=f"a node would park the run.*{ADVICE}"):
        world_with(step, pay_1, pay_1, pay_2).result("run")
    for function, *registered in (pay_1.at(1), pay_1, pay_2), (pay_2, pay_1, pay_2), (pay_1, pay_1):
        assert world_with(step, function, *registered).result("run") == "started"


def test_a_world_a_client_and_the_outbox_refuse_it():
    """Without a registry, the function's module shows the newer one."""
    world = World(Registry.of(pay_1, pay_2), real=True)
    with Client("http://127.0.0.1:1") as client:
        for start in (
            world.start,
            client.start,
            lambda function: start_message(function, None, "id"),
        ):
            with pytest.raises(UsageError, match=ADVICE):
                start(pay_1)


@pytest.mark.long
def test_a_node_refuses_it_wherever_a_function_names_a_start():
    """A version beside the function is enough."""
    with BlockingNode(
        Registry.of(pay_1, pay_2), data=":memory:", listen="127.0.0.1:0", groups=1
    ) as node:
        for start in (
            lambda: node.start(pay_1),
            lambda: node.signal("a", "go", start=pay_1),
            lambda: node.put_schedule("daily", pay_1, when="every 1d"),
        ):
            with pytest.raises(UsageError, match=ADVICE):
                start()
        started = node.start(pay_1.at(1)), node.start_run(pay_1, version=1), node.start(pay_2)
        assert [node.show(each.id).version for each in started] == [1, 1, 2]


def test_the_advice_for_a_task_names_its_attribute():
    """An activity has no `at`."""

    @activity("resize", task=True)
    def resize():
        pass

    assert "pass `resize.task.at(1)`" in resize.task.older_function_problem(2)
