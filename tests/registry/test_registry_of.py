"""`Registry.of` takes modules and single definitions, and adds what their workflows name."""

import inspect
import sys
from textwrap import dedent

import pytest

from raftoral import Registry, UsageError
from raftoral.registry.apps import load_file

SHIPPING = """
from raftoral import *

class Lazy:
    __class__ = property(lambda self: 1 / 0)

request = Lazy()
parcels = Queue("parcels", concurrency=2)

@activity
def label() -> str: ...

@activity(remote=True, task=True)
def render() -> str: ...

class Depot:
    @activity("depot.count")
    def count(self) -> int: ...

    @staticmethod
    def deliver():
        return CallWorkflow("ship", ship)

@durable
def ship():
    yield from Compute("label", label)

@durable
def unused():
    yield from ()
"""


@pytest.fixture
def load(tmp_path, monkeypatch):
    """Return a function that imports a module `orders`, beside the module `shipping`."""
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "shipping.py").write_text(SHIPPING)

    def load(text):
        head = "from functools import partial, wraps\nfrom raftoral import *\nimport shipping\n"
        (tmp_path / "orders.py").write_text(head + dedent(text))
        return load_file(tmp_path / "orders.py")

    yield load
    for name in ("orders", "shipping"):
        sys.modules.pop(name, None)


def names_in(registry):
    """Return the names of all definitions."""
    return {*(name for name, _ in registry.workflows), *registry.activities, *registry.queues}


def test_it_has_every_option_of_the_constructor_but_the_lists():
    """An option that it lacked would send its users back to the earlier defaults."""
    short, long = ({*inspect.signature(each).parameters} for each in (Registry.of, Registry))
    assert short - {"members"} == long - {"workflows", "activities", "queues", "schedules"}


def test_a_module_stands_for_its_definitions(load):
    """Lazy objects are not evaluated, a method is passed singly, and a repetition is harmless."""
    shipping = load("").shipping
    depot = shipping.Depot()
    registry = Registry.of(shipping, "shipping", shipping.ship, depot.count, depot.count)
    assert names_in(registry) == {"ship", "unused", "label", "render", "parcels", "depot.count"}
    assert {each.arguments for each in registry.activities.values()} == {"converted"}


def test_a_script_finds_itself_outside_sys_modules(load):
    """A profiler runs a script in a namespace that no module has."""
    load("")
    names = {"__name__": "__main__"}
    exec("from raftoral import *\nfrom shipping import label\nfound = Registry.of(__name__)", names)
    assert names_in(names["found"]) == {"label"}


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("top", "step"),
    [
        ("", "CallWorkflow('c', shipping.ship)"),
        ("", "CallWorkflow('c', shipping.ship.at(1))"),
        ("", "Parallel('c', *[CallWorkflow(key, shipping.ship) for key in 'ab'])"),
        ("", "shipping.Depot.deliver()"),
        ("def helper():\n    yield from CallWorkflow('c', shipping.ship)", "helper()"),
        ("def step(child=shipping.ship):\n    return CallWorkflow('c', child)", "step()"),
        ("CHILDREN = {'post': (shipping.ship,)}", "CallWorkflow('c', CHILDREN.get('post')[0])"),
        ("step = partial(CallWorkflow, 'c', shipping.ship)", "step()"),
        ("def make(child):\n    return lambda: CallWorkflow('c', child)\nstep = make(shipping.ship)", "step()"),
    ],
)  # fmt: skip
def test_it_adds_what_a_workflow_names(load, top, step):
    """The style of an import does not decide whether a child can start. The constructor adds nothing."""
    orders = load(f"{top}\n@durable\ndef order():\n    yield from {step}")
    assert names_in(Registry.of(orders, lint=False)) == {"order", "ship", "label"}
    assert names_in(Registry(workflows=[orders.order], lint=False)) == {"order"}


def test_it_adds_no_remote_activity_and_no_unbound_method(load):
    """The node would take the workers' steps. The task of a remote activity does run on the node."""
    orders = load("""
        @durable
        def order():
            yield from Compute("render", shipping.render).queue(shipping.parcels)
            yield from Compute("count", shipping.Depot.count)
            yield from CallWorkflow("task", shipping.render.task)
    """)
    registry = Registry.of(orders)
    assert names_in(registry) == {"order", "render", "parcels"}
    assert not registry.activities


@pytest.mark.parametrize(
    ("namesake", "message"),
    [
        ("@durable('ship')\ndef other():\n    yield from ()", r"twice, at .*orders.py:\d+ and .*shipping.py"),
        ("@activity('label')\ndef fake(): ...", "label is registered twice.*mocks="),
    ],
)  # fmt: skip
def test_a_namesake_of_what_a_workflow_names_is_refused(load, namesake, message):
    """Otherwise another function would run than the code says."""
    orders = load(
        f"{namesake}\n@durable\ndef order():\n    yield from CallWorkflow('c', shipping.ship)"
    )
    with pytest.raises(UsageError, match=message):
        Registry.of(orders)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("Registry.of(__name__)", "after their definitions"),
        ("Registry.of([shipping])", r"\*members"),
        ("Registry.of(shipping.Depot())", "methods one by one"),
        ("Registry.of('shipping.py')", "full name of a module"),
        ("hidden = wraps(shipping.label)(lambda: 1)\nRegistry.of(__name__)", "move that decorator"),
    ],
)
def test_a_member_without_definitions_is_refused(load, text, message):
    """A registry that silently lacked them would park their runs."""
    with pytest.raises(UsageError, match=message):
        load(text)


def test_it_serves_the_outbox_of_a_module(load):
    """No activity needs to belong to it. A database without one is watched for lost commits."""
    orders = load("""
        from sqlalchemy import create_engine
        from raftoral.sqlalchemy import Transactions

        shop = Transactions(create_engine("sqlite://"), outbox=True)
        reports = Transactions(create_engine("sqlite://"))
    """)
    assert Registry.of(orders, databases=[orders.shop]).databases == [orders.shop, orders.reports]
    assert Registry.of(orders).attachments() == [orders.shop, orders.reports]


@pytest.mark.parametrize("step", [1, -1])
def test_an_activity_and_its_copy_from_a_registry_are_one(load, step):
    """Django's discovery finds both in a module that has a registry. Two different forms are a conflict."""
    label = load("").shipping.label
    converted, plain = (
        Registry.of(label, arguments=form).activities["label"] for form in ("converted", "plain")
    )
    assert (
        Registry(activities=[label, converted][::step]).activities["label"].arguments == "converted"
    )
    with pytest.raises(UsageError, match="registered twice"):
        Registry(activities=[plain, converted])
