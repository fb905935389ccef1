"""A stored member or object keeps its meaning through releases, and a rename keeps working."""

import itertools
import re
from textwrap import indent
from unittest.mock import AsyncMock

import pytest

from raftoral import UsageError
from raftoral.convert import fast, names, tagged_encode
from raftoral.registry.apps import load_app
from raftoral.runtime.definitions.names import NameRecorder
from tests.runtime.definitions.rollouts import Shop
from tests.runtime.executors import run

pytestmark = pytest.mark.long

SOURCE = """
from dataclasses import dataclass
from enum import Enum, Flag, auto
from raftoral import Compute, Flow, ReceiveSignal, Registry, activity, durable

{classes}

@dataclass
class Order:
    item: {kind}

@activity("load")
async def load() -> list[{kind}]:
    return [{loaded}]

@durable
def flow(order: Order | None) -> Flow[str]:
    items = yield from Compute("load", load)
    received = yield from ReceiveSignal("item", {received})
    yield from ReceiveSignal("go")
    return repr(order.item if order else items[0] if items else received)

registry = Registry(workflows=[flow], activities=[load])
"""
_numbers = itertools.count()


def release(folder, classes, kind, *, loaded="", received="str"):
    """Return the registry of a release."""
    path = folder / f"names_{next(_numbers)}.py"
    path.write_text(SOURCE.format_map(locals()))
    return load_app(f"{path}:registry")


def plans(members, base="Enum"):
    """Return the source of an enum. A member without a value gets `auto()`."""
    lines = (each if "=" in each else f"{each} = auto()" for each in members.split())
    return f"class Plan({base}):" + "".join(f"\n    {line}" for line in lines)


def records(*names):
    """Return the source of classes with the same field."""
    return "".join(f"@dataclass\nclass {name}:\n    cents: int\n" for name in names)


def evaluate(registry, expression):
    """Return the value of an expression in the module of a release."""
    return eval(expression, registry.declared_workflows()[0].function.__globals__)


async def start(shop, order=None, item="text", id="r"):
    """Start a run, and bring it to its last wait."""
    await shop.node().start("flow", order, id=id)
    await shop.node().signal(id, "item", item)
    assert (await shop.view(id)).status == "running"


@pytest.mark.parametrize(
    ("base", "stored", "members", "result"),
    [
        ("Enum", "PRO", "FREE BASIC PRO TEAM", None),
        ("Enum", "PRO", "FREE TEAM", None),
        ("int, Enum", "PRO", "PRO FREE TEAM", None),
        ("Flag", "FREE | Plan.PRO", "FREE BASIC PRO TEAM", None),
        ("Enum", "FREE", "FREE BASIC PRO TEAM", "<Plan.FREE: 1>"),
        ("Enum", "PRO", "FREE PRO TEAM BASIC", "<Plan.PRO: 2>"),
        ("Enum", "PRO", "FREE PREMIUM TEAM", "<Plan.PREMIUM: 2>"),
        ("Enum", "PRO", "FREE=1 BASIC=9 PREMIUM=2 PRO=2 TEAM=3", "<Plan.PREMIUM: 2>"),
        ("Flag", "FREE | Plan.PRO", "FREE PRO BOTH=3 TEAM", "<Plan.BOTH: 3>"),
    ],
)
@run
async def test_the_check_refuses_only_a_changed_member(tmp_path, base, stored, members, result):
    """Once the run has ended, the same release starts."""
    old = release(tmp_path, plans("FREE PRO TEAM", base), "Plan")
    new = release(tmp_path, plans(members, base), "Plan")
    async with Shop(tmp_path) as shop:
        await shop.roll_out(old)
        await start(shop, evaluate(old, f"Order(Plan.{stored})"))
        refusal = await shop.restart(new)
        if result is None:
            assert "PRO`, but here it means" in refusal
            await shop.roll_out(old)
            assert "PRO" in (await shop.go()).result
            await shop.roll_out(new)
        else:
            assert (refusal, (await shop.go()).result) == ("", result)


@run
async def test_an_unchecked_release_parks_the_run(tmp_path):
    """That is a rollback."""
    old, new = (release(tmp_path, plans(each), "Plan") for each in ("FREE PRO", "FREE BASIC PRO"))
    async with Shop(tmp_path) as shop:
        await shop.roll_out(old, new)
        await start(shop, {"item": 2})
        await shop.roll_out(old)
        assert "stands for `Plan.BASIC`, but here it means `PRO`" in (await shop.go()).reason
        await shop.roll_out(new)
        assert (await shop.view()).result == "<Plan.BASIC: 2>"


@pytest.mark.parametrize("where", ["input", "result", "signal", "unread"])
@run
async def test_the_check_knows_members_without_a_stored_name(tmp_path, where):
    """Two texts are swapped, and then stay so through another release."""
    more = {"loaded": 'Plan("a")' * (where == "result"), "received": "Plan"}
    old, new, newer = (
        release(tmp_path, plans(each), "Plan", **more)
        for each in ('A="a" B="b" C="c"', 'A="b" B="a" C="c"', 'A="b" B="a" C="c" D="d"')
    )
    given = {"item": "a"} if where == "input" else None, "a" if where == "signal" else "c"
    async with Shop(tmp_path) as shop:
        await shop.roll_out(old)
        if where == "unread":
            await shop.node().start("flow", None, id="r")
            await shop.node().pause("r")
            await shop.node().signal("r", "item", "a")
        else:
            await start(shop, *given)
        assert "stands for `Plan.A`" in await shop.restart(new)
        await shop.roll_out(old)
        await shop.node().terminate("r")
        await shop.roll_out(new)
        await start(shop, *given, id="s")
        await shop.roll_out(newer)


@pytest.mark.parametrize("is_recorded", [True, False])
@run
async def test_members_of_an_earlier_release(tmp_path, monkeypatch, caplog, is_recorded):
    """If the enum changes in the very release that upgrades Raftoral, the check can only warn."""
    old, new = (release(tmp_path, plans(each), "Plan") for each in ("FREE PRO", "FREE BASIC PRO"))
    async with Shop(tmp_path) as shop:
        with monkeypatch.context() as patched:
            patched.setattr(tagged_encode, "stored_name", lambda _: None)
            patched.setattr(fast, "pack_as", lambda *_: None)
            patched.setattr(NameRecorder, "record", AsyncMock())
            await shop.roll_out(old)
            await start(shop, {"item": 2})
        if is_recorded:
            await shop.engines[0].services.names.record()
            await shop.view()
        assert ("stands for `Plan.PRO`" in await shop.restart(new)) is is_recorded
        assert ("`Plan.PRO` has a different value" in caplog.text) is not is_recorded


@pytest.mark.parametrize("where", ["input", "result", "signal"])
@run
async def test_a_rollback_takes_no_refund_for_a_charge(tmp_path, where):
    """The run parks until the union is back."""

    def code(kind, *names):
        kinds = ("Charge", kind) if where == "signal" else (kind, "str")
        loaded = f"{names[-1]}(5)" * (where == "result")
        more = {"received": kinds[1], "loaded": loaded}
        return release(tmp_path, records(*names), kinds[0], **more)

    old, new = code("Charge", "Charge"), code("Charge | Refund", "Charge", "Refund")
    async with Shop(tmp_path) as shop:
        await shop.roll_out(old, new)
        order = evaluate(new, "Order(Refund(5))") if where == "input" else None
        await start(shop, order, evaluate(new, "Refund(5)") if where == "signal" else "text")
        await shop.roll_out(old)
        assert "the stored `Refund` is no renamed `Charge`" in (await shop.go()).reason
        await shop.roll_out(new)
        assert (await shop.view()).result == "Refund(cents=5)"


@run
async def test_a_union_is_not_narrowed_but_its_classes_may_be_renamed(tmp_path):
    """The record also shows which of two classes with the same fields has the new name."""
    old = release(tmp_path, records("Charge", "Refund"), "Charge | Refund")
    async with Shop(tmp_path) as shop:
        await shop.roll_out(old)
        await start(shop, evaluate(old, "Order(Refund(5))"))
        narrowed = release(tmp_path, records("Charge"), "Charge")
        assert "is no renamed `Charge`" in "\n".join(
            (await shop.check(narrowed, name="flow")).lines()
        )
        assert "is no renamed `Charge`" in await shop.restart(narrowed)
        await shop.roll_out(release(tmp_path, records("Charge", "Credit"), "Charge | Credit"))
        assert (await shop.go()).result == "Credit(cents=5)"


@run
async def test_a_renamed_class_is_read_in_both_directions(tmp_path):
    """Also if the earlier name stays in use elsewhere."""
    old = release(tmp_path, records("Charge"), "Charge")
    new = release(tmp_path, records("Charge", "Payment"), "Payment")
    async with Shop(tmp_path) as shop:
        await shop.roll_out(old)
        await start(shop, evaluate(old, "Order(Charge(5))"))
        await shop.roll_out(new)
        await start(shop, evaluate(new, "Order(Payment(6))"), id="s")
        assert (await shop.go()).result == "Payment(cents=5)"
        await shop.roll_out(old)
        assert (await shop.go("s")).result == "Charge(cents=6)"


@pytest.mark.parametrize(("members", "result"), [("NEW=1 PRO=2", "NEW"), ("PRO=1", None)])
@run
async def test_an_enum_ignores_the_members_of_a_namesake(tmp_path, members, result):
    """Its own members still count, although the other enum has those too."""
    other = (
        f"\nclass Mail:\n{indent(plans('FREE PRO NEW'), '    ')}\ndef send(plan: Mail.Plan): ..."
    )
    old, new = (release(tmp_path, plans(each) + other, "Plan") for each in ("FREE PRO", members))
    async with Shop(tmp_path) as shop:
        await shop.roll_out(old)
        await start(shop, {"item": 1})
        refusal = await shop.restart(new)
        if result is None:
            assert "stands for `Plan.FREE`" in refusal
        else:
            assert (refusal, (await shop.go()).result) == ("", f"<Plan.{result}: 1>")


@pytest.mark.parametrize(("kept", "added"), [(2, 3), ("pro", "pro2")])
@run
async def test_a_name_passes_to_a_new_member(tmp_path, kept, added):
    """An integer may have moved by `auto()`, so its rename must be stated, as the refusal advises."""
    old = release(tmp_path, plans(f"PRO={kept!r}"), "Plan")
    enum = plans(f"LEGACY={kept!r} PRO={added!r}")
    async with Shop(tmp_path) as shop:
        await shop.roll_out(old)
        await start(shop, {"item": kept})
        refusal = await shop.restart(release(tmp_path, enum, "Plan"))
        assert bool(refusal) == (kept == 2)
        if refusal:
            mark = re.search("`(__stored_names__ = .*?)` in the enum", refusal)[1]
            await shop.roll_out(release(tmp_path, f"{enum}\n    {mark}", "Plan"))
        await start(shop, {"item": added}, id="new")
        await start(shop, {"item": kept}, id="rolled-back")
        assert (await shop.go()).result == f"<Plan.LEGACY: {kept!r}>"
        assert (await shop.go("new")).result == f"<Plan.PRO: {added!r}>"
        await shop.roll_out(old)
        assert (await shop.go("rolled-back")).result == f"<Plan.PRO: {kept!r}>"


@pytest.mark.parametrize("mark", ['{"GONE": "PRO"}', '["PRO"]'])
def test_a_wrong_mark_of_an_enum_is_refused(tmp_path, mark):
    """Registration says how to write it."""
    with pytest.raises(UsageError, match=r"no member|malformed"):
        release(tmp_path, f"{plans('PRO')}\n    __stored_names__ = {mark}", "Plan")


@pytest.mark.parametrize(
    "helper",
    [
        "def label(who: Customer | Account): ...",
        "def find() -> Customer | Account: ...",
        "def pair() -> tuple[Customer, Account] | None: ...",
    ],
)
@run
async def test_a_union_elsewhere_prevents_no_rename(tmp_path, helper):
    """The run holds the class in its input, a result and a signal."""
    classes = records("Customer", "Account") + helper
    old, new = (
        release(tmp_path, classes, each, loaded=f"{each}(1)", received=each)
        for each in ("Customer", "Account")
    )
    async with Shop(tmp_path) as shop:
        await shop.roll_out(old)
        await start(shop, *evaluate(old, "Order(Customer(5)), Customer(6)"))
        await shop.roll_out(new)
        assert (await shop.go()).result == "Account(cents=5)"


def test_a_group_without_labels_counts_everywhere():
    """Release 0.8 has not recorded where its unions were."""
    known = names.KnownNames()
    known.add([["A", "B"], ["A", "C", names.UNION], [names.PLACES, "@activity load"]])
    found = [known.read(names.are_distinct, "A", each, place="@activity load") for each in "BC"]
    assert found == [True, False]
    assert known.read(names.are_distinct, "A", "C", place="@activity unrecorded")
