"""The step of a tool gets the values that the tool got, and the model reads any result of that step."""

import json
from collections import deque
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from enum import Enum
from functools import partial
from typing import Annotated, Any
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pytest
from pydantic import (
    AfterValidator,
    BaseModel,
    Field,
    PlainSerializer,
    PrivateAttr,
    SecretStr,
    computed_field,
    field_serializer,
    field_validator,
    model_serializer,
)
from pydantic_ai import CallDeferred, RunContext, Tool
from pydantic_ai.capabilities import Hooks
from pydantic_ai.messages import CustomEvent, ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel

from raftoral import Compute, Decision, Parallel, ReceiveSignal, Sleep, UsageError, activity
from raftoral.agents import RunAgent, running
from raftoral.agents.encoding import decode_output, encode_output
from raftoral.agents.keyed import asking
from raftoral.agents.step_values import result_text
from raftoral.agents.turn import entered
from raftoral.replay.activity.context import current
from raftoral.replay.activity.questions import is_wait, questions_of
from raftoral.replay.rules import RELEASE_2_0
from raftoral.testing import world as world_module
from tests.agents.playing import Scripted
from tests.agents.test_run_agent import Desk

pytestmark = pytest.mark.long

PARIS = ZoneInfo("Europe/Paris")


class Order(BaseModel):
    """JSON changes each of its fields."""

    cents: int
    iban: str = "DE89370400440532013000"
    route: str = Field("slow", exclude=True)

    @field_validator("cents")
    @classmethod
    def from_euros(cls, euros: int) -> int:
        """Change the value each time."""
        return euros * 100

    @field_serializer("iban")
    def masked(self, iban: str) -> str:
        """Hide most of it."""
        return f"****{iban[-4:]}"


class OrderOfStep(Order):
    """Another class with the same validator."""


@dataclass
class Payment:
    """Another class without one."""

    cents: int
    route: str = "slow"


class Colour(Enum):
    """Its members are no texts."""

    RED = "red"


class Login(BaseModel):
    """It cannot be stored."""

    password: SecretStr


GIVEN = {"cents": 5, "route": "fast"}


def paying(kind, given, *, step_kind=..., approved=False, has_crashes=False):
    """Run a tool with a parameter of that type. Return the world, what the tool got, and what its step got."""
    desk, seen, got = Desk(), [], []

    async def pay(value) -> str:
        seen.append(value)
        raise CallDeferred

    def step(value):
        got.append(value)
        yield from Sleep("1s")

    def respond(_messages, _info):
        return ModelResponse([TextPart("ok") if got else ToolCallPart("pay", given, "c")])

    pay.__annotations__ = {"value": kind | None if kind is Order else kind}
    if step_kind is not None:
        step.__annotations__ = {"value": kind if step_kind is ... else step_kind}
    desk.model, desk.tools = FunctionModel(respond), [Tool(pay, requires_approval=approved)]
    world = desk.start(lambda agent: RunAgent(agent, tools={"pay": step}))
    if approved:
        world.settled = lambda _run, _event: has_crashes and world.crash_soon()
        desk.decide()
    return world, seen[0], got[-1]


@pytest.mark.parametrize("approved", [False, True])
@pytest.mark.parametrize(
    ("kind", "given"),
    [
        (Order, GIVEN),
        (dict[str, list[Order]], {"a": [GIVEN]}),
        (Decimal, "12.10"),
        (list[Decimal], ["1.10"]),
        (Annotated[datetime, AfterValidator(lambda at: at.astimezone(PARIS))], "2027-01-02T03:04:05.000006Z"),
        (timedelta, "PT1.000001S"),
        (bytes, "abc"),
        (dict[int, tuple[Colour, float]], {"1": ["red", 2]}),
    ],
)  # fmt: skip
def test_a_step_gets_what_its_tool_got(kind, given, approved):
    """No validator or serializer runs between them."""
    world, seen, got = paying(kind, {"value": given}, approved=approved)
    assert (world.result(), repr(got)) == ("ok", repr(seen))


def test_a_generated_default_reaches_the_step_through_crashes():
    """Each attempt validates the call again."""
    kind = Annotated[UUID, Field(default_factory=uuid4)]
    world, seen, got = paying(kind, {}, step_kind=UUID, approved=True, has_crashes=True)
    assert (world.result(), got) == ("ok", seen)


@pytest.mark.parametrize(
    ("kind", "given", "step_kind", "expected"),
    [
        (Order, GIVEN, Payment, Payment(500, "fast")),
        (Colour, "red", str, "red"),
        (Order, GIVEN, Annotated[Order, AfterValidator(lambda order: order)], Order(**GIVEN)),
        (Annotated[int, AfterValidator(lambda euros: euros * 100)], 5, int, 500),
        (dict[str, int], {"cents": 500}, Payment, Payment(500)),
        (list[str], ["b", "a"], set[str], {"a", "b"}),
        (str, "PT90M", timedelta, timedelta(minutes=90)),
        (Decimal, "1.10", str, "1.10"),
        (Decimal, "1.10", Any, Decimal("1.10")),
        (str, "2027-01-02T00:00:00Z", datetime, datetime(2027, 1, 2, tzinfo=UTC)),
    ],
)
def test_a_step_may_declare_another_type_for_the_same_data(kind, given, step_kind, expected):
    """Also for a field that JSON lacks."""
    assert paying(kind, {"value": given}, step_kind=step_kind)[2] == expected


@pytest.mark.parametrize(
    ("kind", "given", "step_kind", "message"),
    [
        (Order, GIVEN, OrderOfStep, "Declare the class of that value for `value`"),
        (Annotated[int, AfterValidator(lambda euros: euros * 100)], 5, ..., "a plain `int`"),
        (int, 500, Annotated[int, Field(le=100)], "does not fit the declared type"),
        (Login | None, {"password": "hunter2"}, ..., "cannot get its arguments: value.password"),
    ],
)
def test_a_step_does_not_start_with_another_value(kind, given, step_kind, message):
    """The run parks."""
    with pytest.raises(UsageError, match=message) as refusal:
        paying(kind, {"value": given}, step_kind=step_kind)
    assert "hunter2" not in str(refusal.value)


class InEuros(BaseModel):
    """Shows its cents in another unit."""

    amount: Annotated[int, PlainSerializer(lambda cents: cents / 100)]


@dataclass
class Amount:
    """Is written for that JSON."""

    amount: float


def test_a_step_with_another_class_gets_a_number_in_the_unit_that_was_approved():
    """It would otherwise pay 500 euros."""
    assert paying(InEuros, {"value": {"amount": 500}}, step_kind=Amount)[2] == Amount(5.0)


class Validated(BaseModel):
    """Reads a key that it does not write."""

    order_id: str = Field(validation_alias="orderId")


def test_a_step_may_read_a_key_by_a_validation_alias():
    """It is no default that stands in for a dropped value."""
    got = paying(dict[str, str], {"value": {"orderId": "o"}}, step_kind=Validated)[2]
    assert got.order_id == "o"


@dataclass
class WithFee:
    """Changes an object that it holds."""

    payment: Payment

    def __post_init__(self):
        self.payment = Payment(self.payment.cents + 30)


@dataclass
class Rebated:
    """Has other names, and one default that equals a given value."""

    rebate: int = 10
    retries: int = 0


@pytest.mark.parametrize(
    ("kind", "given", "step_kind"),
    [
        (dict[str, Payment], {"payment": {"cents": 5}}, WithFee),
        (dict[str, int], {"discount": 0}, Rebated),
        (str, "test", bytes),
        (bytes, "test", str),
        (dict[str, int], {"AbC": 5}, dict[Annotated[str, AfterValidator(str.lower)], int]),
    ],
)
def test_no_likeness_hides_a_change(kind, given, step_kind):
    """The class, the value and the JSON are equal in turn."""
    with pytest.raises(UsageError, match="Declare the class of that value"):
        paying(kind, {"value": given}, step_kind=step_kind)


class Aliased(BaseModel):
    """An approver sees its fields under other keys."""

    cents: int = Field(alias="amount")
    card: Annotated[str, PlainSerializer(lambda _: "****")] = Field("4242", alias="cardNumber")


class Basket(BaseModel):
    """An approver also sees its total."""

    prices: list[int]

    @computed_field
    @property
    def amount(self) -> int:
        """Add the prices."""
        return sum(self.prices)


class Summarized(BaseModel):
    """An approver sees none of its fields."""

    euros: int

    @model_serializer
    def in_cents(self):
        """Replace the whole object."""
        return {"amount": self.euros * 100}


class Charge(BaseModel):
    """Its default must not replace an amount."""

    amount: int = 0


class AliasedCharge(BaseModel):
    """It has one of the aliases."""

    value: int = Field(0, alias="amount")


@pytest.mark.parametrize(
    ("kind", "given", "step_kind", "expected"),
    [
        (Aliased | None, {"amount": 500}, Charge, Charge(amount=500)),
        (Aliased | None, {"amount": 500}, AliasedCharge, AliasedCharge(amount=500)),
        (Aliased | None, {"amount": 500}, None, {"amount": 500, "cardNumber": "4242"}),
        (dict[int, list[Aliased]], {"1": [{"amount": 5}]}, dict[int, list[Charge]], {1: [Charge(amount=5)]}),
        (Basket | None, {"prices": [200, 300]}, Charge, Charge(amount=500)),
        (Basket | None, {"prices": [500]}, dict, {"prices": [500], "amount": 500}),
        (Summarized | None, {"euros": 5}, Charge, Charge(amount=500)),
        (float, 3, int, 3),
        (set[int], [5], list[int], [5]),
    ],
)  # fmt: skip
def test_another_type_gets_the_keys_that_the_approver_saw(kind, given, step_kind, expected):
    """With the values that the tool got."""
    got = paying(kind, {"value": given}, step_kind=step_kind, approved=True)[2]
    assert repr(got) == repr(expected)


@pytest.mark.parametrize(
    ("kind", "given", "step_kind"),
    [
        (Payment | None, {"cents": 500}, Charge),
        (float, 3.5, int),
        (Charge | None, {"amount": 5}, Annotated[Charge, AfterValidator(lambda _: Charge())]),
        (dict[str, int], {"cents": 500}, Charge),
        (dict[str, int], {"cents": 500}, Order),
        (list[dict[str, int]], [{"cents": 500}], list[Order]),
        (int, 500, Annotated[int, AfterValidator(lambda cents: max(cents, 1000))]),
    ],
)
def test_a_step_does_not_start_without_a_value(kind, given, step_kind):
    """No default, rounding or validator replaces it."""
    with pytest.raises(UsageError, match="gets what its tool got"):
        paying(kind, {"value": given}, step_kind=step_kind)


def test_a_question_shows_each_argument_once():
    """The form with the approver's keys is hidden."""
    world, _, _ = paying(Aliased | None, {"value": {"amount": 500}})
    (wait,) = (each.value for each in world.events() if is_wait(getattr(each, "value", None)))
    assert json.loads(questions_of(wait)[0][3]).keys() == {"value"}


class Euros(BaseModel):
    """Only its validator changes it."""

    cents: Annotated[int, AfterValidator(lambda euros: euros * 100)]


class Reversible(Euros):
    """Its serializer undoes its validator."""

    @field_serializer("cents")
    def as_euros(self, cents: int) -> int:
        """Return what the validator takes."""
        return cents // 100


class Masked(BaseModel):
    """Only its serializer changes it."""

    iban: Annotated[str, PlainSerializer(lambda iban: iban[-4:])]


class Routed(BaseModel):
    """JSON lacks its field."""

    route: str = Field("slow", exclude=True)


class Invoice(BaseModel):
    """It survives JSON."""

    payee: Annotated[str, AfterValidator(str.upper)] = Field(alias="to")
    amount: Decimal = Decimal("1.10")
    due: datetime = datetime(2027, 1, 2, tzinfo=PARIS)
    colours: frozenset[Colour] = frozenset(Colour)
    _nonce: UUID = PrivateAttr(default_factory=uuid4)


@pytest.fixture
def rules_of_2_0(monkeypatch):
    """Start runs as before the upgrade is finished."""
    monkeypatch.setattr(world_module, "CURRENT", RELEASE_2_0)


@pytest.mark.usefixtures("rules_of_2_0")
@pytest.mark.parametrize("approved", [False, True])
@pytest.mark.parametrize(
    ("kind", "given"),
    [
        (Order, GIVEN),
        (dict[str, tuple[Euros, ...]], {"a": [GIVEN]}),
        (list[Masked], [{"iban": "DE893000"}]),
        (list[Routed], [GIVEN]),
        (Login | None, {"password": "hunter2"}),
        (SecretStr, "hunter2"),
    ],
)
def test_a_run_of_2_0_parks_if_json_changes_a_value(kind, given, approved):
    """Before the step starts."""
    with pytest.raises(UsageError, match="would get other values than the tool"):
        paying(kind, {"value": given}, approved=approved)


@pytest.mark.usefixtures("rules_of_2_0")
def test_a_run_of_2_0_parks_if_only_the_function_changes_what_was_approved():
    """The tool's class has no validator."""
    with pytest.raises(UsageError, match="would get other values than the tool"):
        paying(list[Payment], {"value": [GIVEN]}, step_kind=list[Euros], approved=True)


@pytest.mark.usefixtures("rules_of_2_0")
@pytest.mark.parametrize(
    ("kind", "given", "step_kind", "approved", "expected"),
    [
        (Reversible | None, GIVEN, ..., True, Reversible(cents=5)),
        (Routed | None, {}, ..., False, Routed()),
        (Euros | None, GIVEN, Payment, True, Payment(500)),
        (Euros | None, GIVEN, None, True, {"cents": 500}),
        (Decimal, "1.10", str, False, "1.10"),
        (datetime, "2027-01-02T00:00:00Z", None, True, "2027-01-02T00:00:00Z"),
    ],
)
def test_a_run_of_2_0_passes_json_that_keeps_the_data(kind, given, step_kind, approved, expected):
    """A node of that release may take it over, so its questions have only text."""
    world, _, got = paying(kind, {"value": given}, step_kind=step_kind, approved=approved)
    assert (world.result(), got) == ("ok", expected)
    waits = [each.value for each in world.events() if is_wait(getattr(each, "value", None))]
    questions = [each for wait in waits for each in wait[2]["questions"].values()]
    assert {tuple(map(type, each)) for each in questions} == {(str,) * 5}


@pytest.mark.usefixtures("rules_of_2_0")
@pytest.mark.parametrize("approved", [False, True])
def test_a_run_of_2_0_continues_with_a_model_that_survives_json(approved):
    """An alias, a private attribute and a validator that is idempotent change nothing."""
    _, seen, got = paying(Invoice | None, {"value": {"to": "ann"}}, approved=approved)
    assert dict(got) == dict(seen)


def test_a_new_run_does_not_try_json(monkeypatch):
    """That would run the validators in the workflow."""
    tried = []
    monkeypatch.setattr("raftoral.agents.running.effect_of_reading", lambda *it: tried.append(it))
    assert (paying(Order, {"value": GIVEN}, approved=True)[2].cents, tried) == (500, [])


def ordering(desk, kind, step_kind, paid):
    """Give a desk a tool that needs approval, as a release would, and return the function of its step."""

    async def pay(order) -> str:
        raise CallDeferred

    def step(order):
        paid.append(order.cents)
        yield from Sleep("1s")

    def respond(messages, _info):
        call = ToolCallPart("pay", {"order": GIVEN}, "c")
        return ModelResponse([TextPart("ok") if messages[1:] else call])

    pay.__annotations__, step.__annotations__ = {"order": kind | None}, {"order": step_kind}
    desk.model, desk.tools = FunctionModel(respond), [Tool(pay, requires_approval=True)]
    return step


@pytest.mark.usefixtures("rules_of_2_0")
@pytest.mark.parametrize(("kind", "step_kind"), [(Reversible, Reversible), (Euros, Payment)])
def test_a_parked_run_of_2_0_pays_what_was_approved_after_a_release(kind, step_kind):
    """The release changes the class, or only the function."""
    desk, paid = Desk(), []
    tools = {"pay": ordering(desk, Euros, Euros, paid)}
    world = desk.start(lambda agent: RunAgent(agent, tools=tools))
    assert world.approvals()[0].request["args"] == {"order": {"cents": 500}}
    with pytest.raises(UsageError, match="validating their JSON gives the same values"):
        desk.decide()
    assert paid == []
    tools["pay"] = ordering(desk, kind, step_kind, paid)
    world.crash()
    world.run()
    assert (world.result(), set(paid)) == ("ok", {500})


@pytest.mark.usefixtures("rules_of_2_0")
def test_a_parked_run_of_2_0_can_be_cancelled():
    """It has paid nothing."""
    desk, paid = Desk(), []
    tools = {"pay": ordering(desk, Euros, Euros, paid)}
    world = desk.start(lambda agent: RunAgent(agent, tools=tools))
    with pytest.raises(UsageError, match="or cancel the run"):
        desk.decide()
    world.cancel("run")
    world.crash()
    world.run()
    assert (world.status("run"), paid) == ("cancelled", [])


@pytest.mark.usefixtures("rules_of_2_0")
def test_a_call_that_2_0_has_recorded_replays_as_it_ran(monkeypatch):
    """Its step has had the changed value."""
    desk, paid = Desk(), []
    tools = {"pay": ordering(desk, Euros, Euros, paid)}
    world = desk.start(lambda agent: RunAgent(agent, tools=tools))
    with monkeypatch.context() as release:
        release.setattr("raftoral.agents.keyed.asking.is_changed", lambda *_: False)
        world.decide(world.approvals()[0].id, Decision(True))
        world.run(until=lambda: bool(paid))
    world.crash()
    world.run()
    assert (world.result(), set(paid)) == ("ok", {50_000})


@pytest.mark.parametrize(
    "function", [lambda order: Sleep("1s"), lambda **_: Sleep("1s"), partial(Compute, "a", "pay")]
)
def test_no_approval_is_asked_for_a_function_that_would_lose_the_class(function):
    """The next call would validate the order again. The run continues once the class is declared."""
    desk, paid = Desk(), []
    typed, tools = ordering(desk, Euros, Euros, paid), {"pay": function}
    with pytest.raises(UsageError, match="Annotate `order`"):
        desk.start(lambda agent: RunAgent(agent, tools=tools))
    assert not desk.world.approvals()
    tools["pay"] = typed
    desk.world.crash()
    desk.world.run()
    desk.decide()
    assert (desk.world.result(), set(paid)) == ("ok", {500})


@pytest.mark.parametrize("step_kind", [Any, dict, dict[str, list[Any]]])
def test_a_call_without_an_approval_does_not_lose_the_class_either(step_kind):
    """Also of an object in a container."""
    with pytest.raises(UsageError, match="Annotate `value`"):
        paying(dict[str, tuple[Euros, ...]], {"value": {"a": [GIVEN]}}, step_kind=step_kind)


def test_a_question_is_displayed_as_json():
    """Without the excluded field."""
    world, _, _ = paying(Order, {"value": GIVEN})
    (wait,) = (each.value for each in world.events() if is_wait(getattr(each, "value", None)))
    assert json.loads(questions_of(wait)[0][3])["value"].keys() == {"cents", "iban"}


class Receipt(msgspec.Struct, tag="receipt"):
    """Pydantic does not know it."""

    amount: Decimal
    order: Order
    note: str | msgspec.UnsetType = msgspec.UNSET


@attrs.define
class Batch:
    """Nor this."""

    receipts: deque[Receipt]


def test_the_model_reads_classes_that_pydantic_does_not_know():
    """A model inside them keeps its serializers."""
    receipt = {"type": "receipt", "amount": "1.10", "order": {"cents": 500, "iban": "****3000"}}
    result = Batch(deque([Receipt(Decimal("1.10"), Order(cents=5))]))
    assert json.loads(result_text(result)) == {"receipts": [receipt]}


@pytest.mark.parametrize("value", [datetime(2027, 1, 2, tzinfo=PARIS), Order(**GIVEN)])
def test_an_output_or_a_stored_dependency_comes_back_exactly(value):
    """Only runs whose rules allow it store the exact form."""
    desk, texts = Desk(), []

    async def work():
        texts.append(encode_output([value]).text)
        with entered(replace(current(), rules=RELEASE_2_0)):
            texts.append(encode_output([value]).text)
        return ""

    desk.work = work
    desk.start()
    assert repr(decode_output(json.loads(texts[0]))) == repr([value])
    assert '"=' not in texts[1]


@dataclass(kw_only=True)
class Ordered(CustomEvent):
    """JSON changes both of its fields."""

    order: Order
    at: datetime


def emitting(event, after_first=lambda: None):
    """Return what a listener hears of a tool's event in two attempts, of which the second repeats it."""
    desk, heard, hooks = Desk(["look"]), [], Hooks()

    @hooks.on.event
    async def listen(_ctx, each):
        if isinstance(each, Ordered):
            heard.append(repr((each.order, each.at, each.tool_name)))

    async def look(ctx: RunContext) -> str:
        await ctx.emit(event)
        return "seen"

    desk.model, desk.options = Scripted(["look"], ["pay"], "ok"), {"capabilities": [hooks]}
    desk.tools[1] = look
    desk.start()
    after_first()
    desk.decide()
    return heard


def test_a_repeated_event_has_the_values_of_the_first():
    """No validator or serializer runs between them."""
    event = Ordered(order=Order(**GIVEN), at=datetime(2027, 1, 2, tzinfo=PARIS))
    assert emitting(event) == [repr((event.order, event.at, "look"))] * 2


def test_an_event_whose_class_is_gone_parks(monkeypatch):
    """Its listeners would otherwise miss it."""
    event = Ordered(order=Order(**GIVEN), at=datetime(2027, 1, 2, tzinfo=PARIS))
    other = type("Ordered", (), {})
    with pytest.raises(UsageError, match="whose class has since been moved or changed"):
        emitting(event, lambda: monkeypatch.setitem(globals(), "Ordered", other))


def deferred_by_2_0(monkeypatch, work):
    """Return a world whose agent has recorded a call without a check, and whose step follows a delay."""
    desk = Desk()

    async def pay(value: Euros | None) -> str:
        raise CallDeferred

    def step(value: Euros | None):
        yield from Sleep("1s")
        return (yield from work(value.cents))

    def respond(messages, _info):
        part = TextPart("ok") if messages[1:] else ToolCallPart("pay", {"value": GIVEN}, "c")
        return ModelResponse([part])

    monkeypatch.setattr(asking, "is_changed", lambda *_: False)
    desk.model, desk.tools = FunctionModel(respond), [Tool(pay)]
    return desk.start(lambda agent: RunAgent(agent, tools={"pay": step}))


@pytest.mark.usefixtures("rules_of_2_0")
@pytest.mark.parametrize("is_nested", [False, True])
def test_a_call_that_2_0_has_deferred_parks_before_its_step(monkeypatch, is_nested):
    """The step would pay a hundred times the amount."""
    paid = []

    @activity("transfer")
    def transfer(cents: int) -> None:
        paid.append(cents)

    def work(cents):
        step = Compute("transfer", transfer, cents)
        return Parallel("both", step, Sleep("1s")) if is_nested else step

    with pytest.raises(UsageError, match="would get other values than the tool"):
        deferred_by_2_0(monkeypatch, work).result()
    assert not paid


@pytest.mark.usefixtures("rules_of_2_0")
def test_a_call_that_2_0_has_paid_still_replays(monkeypatch):
    """A refusal would come too late."""
    paid = []

    @activity("transfer")
    def transfer(cents: int) -> None:
        paid.append(cents)

    def work(cents):
        yield from Compute("transfer", transfer, cents)
        yield from ReceiveSignal("go")
        yield from Compute("rest", transfer, 1)

    with monkeypatch.context() as as_in_2_0:
        as_in_2_0.setattr(running, "effect_of_reading", lambda *_: "")
        world = deferred_by_2_0(monkeypatch, work)
        world.run()
    world.crash()
    world.signal("run", "go")
    world.run()
    assert (world.result(), paid) == ("ok", [50_000, 1])
