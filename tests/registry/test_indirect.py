"""Project code that a workflow runs without naming it is part of its version; unused code is not."""

from __future__ import annotations

import sys
from dataclasses import replace

import pytest

from raftoral import BlockingNode, DefinitionRefused
from raftoral.lint.check import check_paths
from raftoral.registry.apps import load_file
from raftoral.registry.definition import Definition, Interface, describe_changes, python_definition

FLOW = """
import operator
import shop
from raftoral import Compute, Flow, ReceiveSignal, durable

@durable
def order(order: shop.Order) -> Flow[int]:
    go = yield from ReceiveSignal("go", shop.Approval)
    quote = yield from Compute("quote", shop.quote)
    yield from Compute("ship", shop.carrier.ship)
    return {}
"""
SHOP = """
import functools
import time
from dataclasses import dataclass
from enum import Enum
from typing import ClassVar, Optional

import pydantic
from raftoral import activity

class Tier(Enum):
    GOLD = "gold"
    def rebate(self): return "<rebate>"

class Priced:
    def cost(self): return "<cost>" and self.tax()
    def tax(self): return "<tax>"

@dataclass
class Line(Priced):
    count: int = len("<default>")
    RATE: ClassVar[str] = "<rate>"
    def __lt__(self, other): return "<less>"
    def __post_init__(self): return "<post-init>"
    def unused(self): return "<unused>"
    @property
    def weight(self): return "<getter>"
    @weight.setter
    def weight(self, value): pass
    def on_paid(self): return "<on-paid>"
    def stamp(self): return time.time() and "<stamp>"
    # more of Line

class Card(pydantic.BaseModel):
    number: str = pydantic.Field(max_length=len("<limit>"))
    def fee(self): return "<fee>"
    @pydantic.field_validator("number")
    @classmethod
    def check(cls, value): return "<validator>"

Payment = Card | None

@dataclass
class Order:
    @dataclass
    class Note:
        def words(self): return "<nested>"
    lines: "list[Line]"
    tier: Optional[Tier]
    payment: Payment
    note: Note
    # more of Order

@dataclass
class Approval:
    def is_valid(self): return "<signal>"
    def __post_init__(self): return "<signal-validator>"

@dataclass
class Quote:
    def net(self): return "<result>"

@activity("quote")
def quote() -> Quote: return "<activity>"

class Carrier:
    def ship(self): return "<method-activity>"
carrier = Carrier()

class Tariff:
    base: str = "<attribute>"
    def price(self): return helper()
class Night:
    def __init__(self): self.extra = "<init>"
    def __call__(self): return "<call>"
class Stranger:
    def cost(self): return "<stranger>"

def helper(): return "<helper>"
def tariff_for(order): return Tariff()
def total(lines): return sum(line.cost() for line in lines)
def by_name(module): return module.helper()
def rule_a(): return "<rule>"
KINDS = {"night": Night}

@functools.singledispatch
def show(value): return ""
@show.register(int)
def _(value): return "<dispatch>"
@show.register(str)
def _(value): return ""

HANDLERS = {}
def handles(function):
    HANDLERS[function.__name__] = function
    return function
@handles
def refund(): return "<registered>"
HANDLERS["other"] = lambda: "<assigned>"
"""


@pytest.fixture
def define(tmp_path):
    """Return a function that registers the workflow as a new process would."""
    path = [*sys.path]

    def define(expression, old="", new=""):
        assert old in SHOP
        (tmp_path / "flow.py").write_text(FLOW.format(expression))
        (tmp_path / "shop.py").write_text(SHOP.replace(old, new))
        for name in ("flow", "shop"):
            sys.modules.pop(name, None)
        return Definition.decode(python_definition(load_file(tmp_path / "flow.py").order).encode())

    yield define
    sys.path[:] = path
    for name in ("flow", "shop"):
        sys.modules.pop(name, None)


@pytest.mark.long
@pytest.mark.parametrize(
    ("expression", "mark", "piece"),
    [
        ("shop.total(order.lines)", "cost", "Priced.cost"),
        ("shop.total(order.lines)", "tax", "Priced.tax"),
        ("max(map(lambda line: line.cost(), order.lines))", "cost", "Priced.cost"),
        ("shop.tariff_for(order).price()", "helper", "helper"),
        ("sorted(order.lines)", "less", "Line.__lt__"),
        ("order.lines[0].weight", "getter", "Line.weight"),
        ("order.lines[0].RATE", "rate", "Line.RATE"),
        ("order.tier.rebate()", "rebate", "Tier.rebate"),
        ("order.payment.fee()", "fee", "Card.fee"),
        ("order.note.words()", "nested", "Order.Note.words"),
        ("[each.is_valid() for each in [go]]", "signal", "Approval.is_valid"),
        ("[each.net() for each in [quote]]", "result", "Quote.net"),
        ("shop.KINDS[order.kind]()()", "call", "Night"),
        ("shop.KINDS[order.kind]().extra", "init", "Night"),
        ('getattr(order.lines[0], f"on_{order.kind}")()', "on-paid", "Line.on_paid"),
        ('[getattr(order.payment, name)() for name in ("fee",)]', "fee", "Card.fee"),
        ('operator.methodcaller("fee")(order.payment)', "fee", "Card.fee"),
        ('getattr(shop, "rule_" + order.kind)()', "rule", "rule_a"),
        ("shop.by_name(shop)", "helper", "helper"),
        ("shop.show(1)", "dispatch", "_"),
        ("shop.HANDLERS[order.kind]()", "registered", "refund"),
        ("shop.HANDLERS[order.kind]()", "assigned", "HANDLERS['other']"),
    ],
)
def test_an_edit_of_code_that_is_reached_indirectly_is_named(expression, mark, piece, define):
    """It changes the hash too, so `amend` takes it."""
    before, after = define(expression), define(expression, f"<{mark}>", "edited")
    assert describe_changes(before, after) == f"`shop.{piece}`"
    assert before.meaning_hash != after.meaning_hash


@pytest.mark.parametrize(
    ("place", "method", "piece"),
    [
        ("# more of Line", "def cost(self): return 0", "shop.Line.cost"),
        ("# more of Order", "def __bool__(self): return False", "Order"),
    ],
)
def test_a_new_override_or_special_method_is_a_change(place, method, piece, define):
    """It takes the place of what ran before, though no line of that is edited."""
    expression = "order and shop.total(order.lines)"
    assert describe_changes(define(expression), define(expression, place, method)) == f"`{piece}`"


@pytest.mark.long
def test_what_the_workflow_cannot_run_stays_free(define):
    """Unused methods, other classes, validators, limits, defaults of its input, and activities."""
    expression = "shop.total(order.lines) + order.lines[0].count + len(order.payment.number)"
    before = define(expression)
    marks = """unused stranger getter rate fee post-init validator signal-validator limit default
        activity method-activity helper registered dispatch"""
    edits = [(f"<{mark}>", "edited") for mark in marks.split()]
    edits += [("# more of Line", "def other(self): pass"), ("# more of Order", "more: int = 0")]
    for old, new in edits:
        after = define(expression, old, new)
        assert (describe_changes(before, after), after.meaning_hash) == ("", before.meaning_hash), (
            old
        )


@pytest.mark.long
def test_a_long_chain_of_classes_is_followed_to_its_end(define):
    """Deeper than Python's recursion limit would allow."""
    chain = "".join(f'class C{n}:\n    then: "C{n + 1}"\n' for n in range(1_500))
    shop = f"    first: 'C0'\n{chain}class C1500:\n    def last(self): return {{}}\n"
    before, after = (
        define("order.x.last()", "    # more of Order", shop.format(n)) for n in (1, 2)
    )
    assert describe_changes(before, after) == "`shop.C1500.last`"


def test_indirect_code_adds_no_lint_errors(define, tmp_path):
    """That a method of this name runs is only possible, not certain."""
    define("[line.stamp() for line in list(order.lines)[1:]]")
    found = [one for report in check_paths([tmp_path]).reports for one in report.diagnostics]
    assert [one.message for one in found if "time" in one.message] == []


def test_a_version_of_release_0_3_keeps_running_and_gains_the_pieces_by_amend(define):
    """It has stored only what its function names directly."""
    expression = "shop.total(order.lines)"
    here, edited = define(expression), define(expression, "<cost>", "edited")
    stored = here.as_of_0_3()
    assert (stored.reach, stored.ir) == (b"", here.ir)
    assert "shop.Priced.cost" not in dict(Interface.of(stored).pieces)
    assert stored.meaning_hash == edited.as_of_0_3().meaning_hash != here.meaning_hash
    assert describe_changes(stored, here) == describe_changes(stored, edited) == ""
    assert (
        describe_changes(replace(here, amends=(stored.meaning_hash,)), edited)
        == "`shop.Priced.cost`"
    )


def test_a_cluster_keeps_a_version_of_release_0_3(define):
    """An edit of its helpers is not noticed until it is amended. A removed version may come back."""
    expression = "shop.total(order.lines)"
    here, edited = define(expression), define(expression, "<cost>", "edited")
    with BlockingNode(data=":memory:", listen="127.0.0.1:0", groups=1) as node:
        node.deploy_all([here.as_of_0_3()])
        stored = node.definition("order", 1)
        assert stored == here.as_of_0_3()
        node.set_version("order", 1, "removed")
        node.deploy_all([here])
        node.deploy_all([edited])
        node.amend(here, stored.meaning_hash)
        with pytest.raises(DefinitionRefused, match=r"`shop\.Priced\.cost` changed"):
            node.deploy_all([edited])
        with pytest.raises(DefinitionRefused, match="cannot be read"):
            node.deploy_all([replace(here, reach=b"damaged")])


def test_a_type_statement_is_followed(define, monkeypatch):
    """Like an alias that is assigned."""
    monkeypatch.setitem(globals(), "SHOP", SHOP.replace("Payment =", "type Payment ="))
    before, after = (define("order.payment.fee()", "<fee>", each) for each in "ab")
    assert describe_changes(before, after) == "`shop.Card.fee`"
