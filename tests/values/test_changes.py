"""Models change under live runs: safe changes go unnoticed, and any other one is named."""

import itertools
import sys
from dataclasses import replace

import pytest

from raftoral import NonDeterminismError
from raftoral.registry.apps import load_file
from raftoral.registry.definition import changed_models, describe_changes, python_definition
from raftoral.registry.models import _changes, _Member
from raftoral.replay.checking.divergence import explain
from raftoral.replay.interpreter import advance
from raftoral.replay.rules import CURRENT, EARLIER
from raftoral.testing import World
from raftoral.testing.histories import begin_of

APP = """
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import NamedTuple
from uuid import uuid4
from pydantic import BaseModel, Field
from raftoral import *

class Speed(Enum):
    SLOW = auto()

class Line(NamedTuple):
    sku: str

class Order(BaseModel):
    item: str
    count: int
    note: str | None = "none"
    lines: list[Line]

@dataclass
class Receipt:
    number: int
    order: Order

@dataclass
class Mail:
    to: str
    text: str = "thanks"

@activity("charge")
def charge(order: Order) -> Receipt:
    return Receipt(7, order)

@activity("send")
def send(*given) -> None: ...

@durable
def child(receipt: Receipt) -> Flow[Receipt]:
    yield from ()
    return receipt

@durable
def order(order: Order) -> Flow[Receipt]:
    receipt = yield from Compute("charge", charge, order)
    yield from Compute("short", send, Mail("ann"), Speed.SLOW)
    yield from Compute("long", send, [receipt] * 20, mail=Mail("bob", "hello"))
    yield from Checkpoint("state", {"receipt": receipt, "mail": Mail("ann")})
    receipt = yield from CallWorkflow("child", child, receipt)
    yield from ReceiveSignal("go")
    return receipt

registry = Registry(workflows=[order, child], activities=[charge, send])
""".replace("send(*given)", "send(*given, **more)")
INPUT = {"order": {"item": "lamp", "count": 20, "lines": [["a"]]}}
NUMBERS = itertools.count()

ADDED = {
    "input": ("count: int", "count: int\n    coupon: str | None = None"),
    "empty list": ("count: int", "count: int\n    tags: list[str] = Field(default_factory=list)"),
    "many": ("count: int", "count: int" + "".join(f"\n    f{n}: int = {n}" for n in range(20))),
    "result": ("    order: Order\n", "    order: Order\n    link: str = ''\n"),
    "made": ('"thanks"\n', '"thanks"\n    copy: list = field(default_factory=lambda: [])\n'),
    "member": ("SLOW = auto()", "SLOW = auto()\n    FAST = auto()"),
    "reordered": ("item: str\n    count: int", "count: int\n    item: str"),
    "optional": ("count: int", "count: int | None"),
}
SAFE = ADDED | {
    "limit": ("count: int", "count: int = Field(le=10)"),
    "widened": ("number: int", "number: float"),
    "default": ('= "none"', '= "nothing"'),
    "tuple": ("sku: str", "sku: str\n    size: int = 0"),
    "renamed class": ("Receipt", "Proof"),
}
UNSAFE = {
    "Order.region": ("count: int", "count: int\n    region: str"),
    "Order.id": ("count: int", "count: int\n    id: object = Field(default_factory=uuid4)"),
    "Order.item": ("item: str", "title: str = ''"),
    "Order.count": ("count: int", "count: str"),
    "Receipt.number": ("number: int", "number: bool"),
}


@pytest.fixture
def app(tmp_path):
    """Return a function that loads the application, with an edit."""
    before = {*sys.modules}

    def load(*edit):
        assert not edit or edit[0] in APP
        file = tmp_path / f"shop_{next(NUMBERS)}.py"
        file.write_text(APP.replace(*edit) if edit else APP)
        return load_file(file)

    yield load
    for name in {*sys.modules} - before:
        if name.startswith("shop_"):
            del sys.modules[name]


def history(shop, rules, monkeypatch):
    """Return the history of a whole run under some rules."""
    world, command = World(shop.registry, real=True), World._start_command
    check = world._loader.checked_input
    with monkeypatch.context() as patch:
        patch.setattr(
            world._loader,
            "checked_input",
            lambda *given, **options: check(*given, rules, **options),
        )
        patch.setattr(
            World, "_start_command", lambda *a, **k: replace(command(*a, **k), rules=rules.number)
        )
        world.start("order", INPUT)
        world.signal("run", "go")
        world.run()
    assert world.status("run") == "completed"
    return world.history()


@pytest.mark.long
@pytest.mark.parametrize(
    ("rules", "name"),
    [*itertools.product([CURRENT], SAFE), *itertools.product([EARLIER], ADDED)],
    ids=lambda each: getattr(each, "number", each),
)
def test_a_history_replays_after_a_safe_change(app, monkeypatch, rules, name):
    """Calls, long ones too, cells, children and the result; also for a run of an earlier release."""
    events = history(app(), rules, monkeypatch)
    begin = begin_of(app(*SAFE[name]).order)
    assert advance("run", begin, events).ended.status == "completed"
    assert explain("run", begin, events) is None


@pytest.mark.long
def test_old_code_follows_a_run_whose_new_field_has_its_default(app, monkeypatch):
    """As during a rolling deployment."""
    events = history(app(*SAFE["input"]), CURRENT, monkeypatch)
    assert advance("run", begin_of(app().order), events).ended.status == "completed"


@pytest.mark.long
@pytest.mark.parametrize("rules", [CURRENT, EARLIER], ids=["current", "earlier"])
@pytest.mark.parametrize(
    "edit", [('"hello"', '"hi"'), ('send, Mail("ann")', 'send, Mail("ann", "x")')]
)
def test_other_arguments_still_diverge(app, monkeypatch, rules, edit):
    """Only fields that hold their defaults are left out of the comparison."""
    events = history(app(), rules, monkeypatch)
    with pytest.raises(NonDeterminismError):
        advance("run", begin_of(app(*edit).order), events)


@pytest.mark.long
@pytest.mark.parametrize("field", UNSAFE)
def test_an_unsafe_change_is_named_by_the_replay_and_by_the_comparison(app, monkeypatch, field):
    """The run does not fail: the replay stops, so the run is parked until the code is corrected."""
    old, new = app(), app(*UNSAFE[field])
    events = history(old, CURRENT, monkeypatch)
    with pytest.raises(NonDeterminismError, match=f"cannot be read: .*`{field}`"):
        advance("run", begin_of(new.order), events)
    assert f"`{field}`" in str(explain("run", begin_of(new.order), events))
    found = changed_models(python_definition(old.order), python_definition(new.order))
    assert [each.field for each in found if not each.safe] == [field]


@pytest.mark.sampled
@pytest.mark.parametrize("name", [*SAFE, "made limit"])
def test_a_safe_change_is_the_same_version(app, name):
    """Also of a class that the workflow makes."""
    edit = SAFE.get(name, ('str = "thanks"', 'str = field(default="thanks", metadata={})'))
    old, new = python_definition(app().order), python_definition(app(*edit).order)
    assert describe_changes(old, new) == ""
    assert all(each.safe for each in changed_models(old, new))


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("edit", "piece"),
    [
        (('"thanks"', '"thank you"'), "Mail.text"),
        (("to: str\n", "to: str\n    sender: str\n"), "Mail.sender"),
        (
            (
                'to: str\n    text: str = "thanks"',
                'to: str\n    cc: str = ""\n    text: str = "thanks"',
            ),
            "Mail.text",
        ),
        (("SLOW = auto()", "FAST = auto()\n    SLOW = auto()"), "Speed.SLOW"),
    ],
)
def test_what_changes_the_objects_of_a_workflow_is_another_version(app, edit, piece):
    """A default, a required field, the order of positional arguments, the value of a member."""
    assert f".{piece}`" in describe_changes(
        python_definition(app().order), python_definition(app(*edit).order)
    )


def test_a_widened_field_that_loses_its_default_is_unsafe():
    old, new = {"x": _Member("int", "constant")}, {"x": _Member("int | None", "required")}
    assert [each.safe for each in _changes("Order", old, new)] == [False]
