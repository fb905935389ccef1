"""The recipes that pay or approve do so once, although each payment crashes and each message comes twice."""

from datetime import UTC, datetime, timedelta

import pytest

from raftoral import CallbackOver, Registry, UpdateRefused, activity
from raftoral.registry.apps import load_file
from raftoral.testing import InTurn, Takes, World, rwf
from tests.docs.check import ROOT, blocks_of
from tests.docs.ledger import Ledger, program_of
from tests.docs.payments import EXAMPLES, PRICE, play, printed_rwf

pytestmark = pytest.mark.long

ORDER = {"id": "o-1", "card": "visa", "items": [{"sku": "desk", "qty": 1, "price": PRICE}]}
CHECKOUT = ["ann", [{"sku": "desk", "price": PRICE}]]
CHECKS = {"stock.hold": "h-1", "fraud.score": 0.6, "shipping.quote": "5EUR"}
PLAN = {"name": "basic", "price": PRICE, "trial": "14d", "grace": "7d"}
ANN = {"by": "ann"}
YES = {"by": "ann", "ok": True}


@pytest.fixture
def ledger(tmp_path):
    """Return an empty ledger."""
    return Ledger(tmp_path)


@pytest.mark.parametrize(
    ("page", "name", "arguments", "signal", "entry"),
    [
        ("write/errors", "sale", ["o-1"], None, "charge o-1"),
        ("write/errors", "payment", ["o-1"], None, "charge o-1"),
        ("test/test", "order", ["o-1", 50_000], ("approved", True), "charge 50000"),
        ("start/from-dbos", "refund", ["o-1"], ("decided", True), "refund o-1"),
        ("start/from-temporal", "refund", ["o-1"], ("decided", True), "refund o-1"),
        ("start/from-temporal", "refunds", [["o-1", "o-2"]], ("confirm-0", True), "refund o-1"),
    ],
)
def test_a_printed_activity_pays_once(ledger, page, name, arguments, signal, entry):
    """The provider gets a second request, and recognizes its key."""
    names = ledger.load(program_of(f"docs/{page}.md"))
    mocks = {names["send"]: None} if "send" in names else {}
    if name == "sale":
        mocks = {"shipping.days": 3, "cheques.print": None}
    world = World(Registry.of(names[name]), mocks=mocks, real=True)
    assert play(ledger, world, name, arguments, signal) == [entry]
    assert ledger.repeats == 1


def test_the_ledger_shows_a_missing_key_and_a_shared_signal(ledger):
    """With both mistakes, one approval pays two orders twice."""
    text = program_of("docs/start/from-temporal.md").partition("double_click =")[0]
    text = text.replace(", current_attempt().idempotency_key", "")
    names = ledger.load(text.replace('f"confirm-{number}"', '"confirm"'))
    world = World(Registry.of(names["refunds"]), real=True)
    entries = play(ledger, world, "refunds", [["o-1", "o-2"]], ("confirm", True))
    assert entries == ["refund o-1", "refund o-1", "refund o-2", "refund o-2"]


def test_the_embedded_service_charges_and_ships_once(ledger, monkeypatch):
    """The test world replaces its node."""
    monkeypatch.setenv("ME", "0")
    blocks = blocks_of(ROOT / "docs/integrate/embed.md")
    (text,) = (each.text for each in blocks if "def fulfil" in each.text)
    world = World(Registry.of(ledger.load(text.partition("node = Node(")[0])["fulfil"]), real=True)
    entries = play(ledger, world, "order", [{"id": "o-1", "item": "lamp", "cents": 4900}])
    assert entries == ["charge 4900 cents for", "ship lamp for"]


def test_a_crash_after_the_commit_leaves_one_payment_row(ledger, tmp_path, monkeypatch):
    """The page's own table is the ledger."""
    monkeypatch.chdir(tmp_path)
    page = ledger.load(program_of("docs/integrate/transactions.md").partition("with Blocking")[0])

    def pay_and_crash(cents):
        row = page["pay"](cents)
        ledger.request("row", row)
        return row

    world = World(Registry.of(page["checkout"]), mocks={"shop.pay": pay_and_crash}, real=True)
    assert play(ledger, world, "checkout", [4900]) == ["row 1", "row 1"]
    with page["engine"].connect() as connection:
        assert connection.exec_driver_sql("select cents from payments").all() == [(4900,)]
    page["engine"].dispose()


def test_the_claim_of_the_bad_version_moves_funds_once(ledger, tmp_path):
    """A large claim does not meet the bug."""
    page = "docs/ship/bad-version.md"
    registry = Registry.of(ledger.load(program_of(page))["move"])
    claim = printed_rwf("docs/ship/bad-rwf-version.md", "claim", tmp_path)
    world = World(registry, definitions=[claim], real=True)
    assert play(ledger, world, "claim", [5000], ("approved", {})) == ["hold 5000", "pay 4000"]


def test_the_claim_of_the_bad_python_version_moves_funds_once(ledger):
    """A large claim does not meet the bug."""
    names = ledger.load(program_of("docs/ship/bad-version.md"))
    world = World(Registry.of(names["claim"], names["move"]), real=True)
    assert play(ledger, world, "claim", [5000], ("approved", None)) == ["hold 5000", "pay 4980"]


@pytest.mark.parametrize(
    ("page", "name", "arguments", "payment", "others"),
    [
        ("children", "payment", ["lamp"], "payments.charge", {}),
        ("errors", "refund", ["o-1", 900], "payments.refund", {}),
        ("sagas", "cart", [["lamp"]], "payments.charge", {"stock.hold": "h-1"}),
    ],
)
def test_a_named_activity_pays_once(ledger, page, name, arguments, payment, others):
    """Its second attempt has the key of the first."""
    registry = Registry.of(ledger.load(program_of(f"docs/write/{page}.md"))[name])
    world = World(registry, mocks={payment: ledger.activity("paid", "p-1"), **others}, real=True)
    assert play(ledger, world, name, arguments) == ["paid"]


def test_each_generation_of_a_subscription_pays_once(ledger):
    """Three months have three keys."""
    registry = Registry.of(ledger.load(program_of("docs/write/long-running.md"))["subscription"])
    world = World(registry, mocks={"payments.charge": ledger.activity("paid")}, real=True)
    world.at("70d", lambda: world.cancel("run"))
    assert play(ledger, world, "subscription", ["ann"], status="cancelled") == ["paid"] * 3


PAID = {"payments.charge": "p-1"}
SHIPPED = {"stock.reserve": "r-1", "shipping.dispatch": "t-1"}
SHOP = [{**ORDER, "customer": "ann"}], {"payments.charge": {"id": "p-1", "amount": PRICE}}
EXPENSE = {"id": "e-1", "employee": "al", "manager": "ann", "amount": PRICE, "reason": "desk"}
TRIP = {"traveller": "ann", "origin": "BER", "goal": "LIS", "nights": 1, "budget": PRICE}
BOOKED = {f"{each}.book": {"id": each, "price": "9EUR"} for each in ("air", "car", "hotel")}
RWF_RECIPES = {
    # The input, the results of the activities that pay, those of the others, and the signal.
    "order.rwf": ([ORDER], PAID, SHIPPED, ("approved", YES)),
    "shop_v1.rwf": (*SHOP, SHIPPED, None),
    "shop_v2.rwf": (*SHOP, {**SHIPPED, "fraud.score": 0.7}, ("reviewed", YES)),
    "checkout.rwf": (CHECKOUT, {"card.charge": "p-1"}, CHECKS, ("approved", ANN)),
    "approval.rwf": ([EXPENSE], {"ledger.post": "l-1"}, {"chat.ask": None}, ("approve", ANN)),
    "trip.rwf": ([TRIP], BOOKED, {"mail.send": None}, None),
    "patterns/13_retry.rwf": ([PRICE], PAID, {}, None),
    "patterns/16_saga.rwf": ([["a"], PRICE], {"ledger.move": "e"}, {"ledger.balance": PRICE}, None),
    "grammar/README.md shop.pay": (
        [{"id": "o-1", "card": "visa", "amount": PRICE}],
        PAID,
        {"mail.send": None},
        ("approved", ANN),
    ),
    "grammar/README.md work": (["o-1", PRICE], PAID, {}, None),
    "docs/start/from-step-functions.md order": (["o-1"], {"charge": None, "ship": "t-1"}, {}, None),
}


@pytest.mark.parametrize("recipe", RWF_RECIPES)
def test_an_rwf_recipe_pays_once(ledger, tmp_path, recipe):
    """Each activity sends the key that the workflow gives it."""
    arguments, payments, others, signal = RWF_RECIPES[recipe]
    file, _, name = recipe.partition(" ")
    definition = printed_rwf(file, f"workflow {name} ", tmp_path) if name else rwf(EXAMPLES / file)
    mocks = {each: ledger.activity(each, result) for each, result in payments.items()}
    world = World(definitions=[definition], mocks=mocks | others)
    assert sorted(play(ledger, world, definition.name, arguments, signal)) == [*payments]
    assert ledger.repeats >= len(payments)


def test_the_order_in_python_journals_one_key_for_its_payment(ledger, tmp_path, monkeypatch):
    """Its journal stands for the provider."""
    monkeypatch.setenv("ORDER_JOURNAL", str(tmp_path / "journal"))
    example = load_file(EXAMPLES / "order.py")

    async def charge_and_crash(*args):
        receipt = await example.charge(*args)
        ledger.request("paid", (tmp_path / "journal").read_text().split()[-1])
        return receipt

    world = World(example.registry, mocks={"payments.charge": charge_and_crash}, real=True)
    assert play(ledger, world, "order_py", [ORDER], ("approved", YES)) == ["paid"]


@pytest.mark.parametrize("name", ["cart", "checkout"])
def test_a_saga_that_is_cancelled_during_its_payment_refunds_it(ledger, name):
    """The response is lost. Without a compensation, the saga would free the stock and keep the money."""
    charge, refund = ledger.activity("paid", "p-1"), ledger.activity("refunded")

    def lose_response(*_args, **_kwargs):
        charge()
        raise ConnectionResetError

    slow = InTurn(Takes("8s", lose_response), charge)
    mocks = {**CHECKS, "fraud.score": 0.1, "stock.free": None}
    if name == "cart":
        keyed = activity("payments.charge", idempotent=True)(lambda _items: "p-1")
        registry = Registry.of(ledger.load(program_of("docs/write/sagas.md"))[name], keyed)
        world = World(
            registry, mocks=mocks | {"payments.charge": slow, "payments.refund": refund}, real=True
        )
    else:
        mocks |= {"card.charge": slow, "card.refund": refund}
        world = World(definitions=[rwf(EXAMPLES / "checkout.rwf")], mocks=mocks)
    world.at("4s", lambda: world.cancel("run"))
    arguments = [["lamp"]] if name == "cart" else CHECKOUT
    assert play(ledger, world, name, arguments, status="cancelled") == ["paid", "refunded"]


@pytest.mark.parametrize(
    ("stays", "charges"), [(["3d"], 0), (["40d"], 1), (["50d"], 2), (["20d", "20d"], 2)]
)
def test_a_subscriber_pays_once_for_each_month_after_the_trial(ledger, tmp_path, stays, charges):
    """The trial has 14 days. A customer who returns pays again."""

    def add_months(moment: datetime, months: int, zone: str):
        return moment.astimezone(UTC) + timedelta(days=30 * months)

    (receipt := tmp_path / "receipt.rwf").write_text(
        "workflow billing.receipt version 1 (customer: string, invoice: string) {}"
    )
    world = World(
        definitions=[rwf(EXAMPLES / "subscription.rwf"), rwf(receipt)],
        mocks={"billing.charge": ledger.activity("paid", "i-1"), "calendar.add_months": add_months},
    )
    ledger.fault = world.die
    for number, stay in enumerate(stays):
        run_id = world.start("billing.subscription", ["ann", PLAN], run_id=f"s-{number}")
        world.at(stay, lambda to=run_id: [world.signal(to, "leave", ANN) for _ in range(2)])
        world.run()
        assert world.status(run_id) == "completed"
    assert ledger.entries == ["paid"] * charges


def test_a_resent_payment_is_taken_from_the_account_once(ledger):
    """Its id survives a crash."""
    world = World(
        Registry.of(ledger.load(program_of("docs/write/parallel.md"))["account"]), real=True
    )
    world.start("account")
    for _ in range(2):
        world.update("run", "pay", 30, update_id="p-1")
        world.run()
        world.crash()
    world.signal("run", "close")
    world.run()
    assert world.result() == 70


def test_a_second_click_on_pay_is_refused(ledger):
    """The node crashes between the clicks."""
    world = World(
        Registry.of(ledger.load(program_of("docs/write/updates.md"))["checkout"]), real=True
    )
    world.start("checkout")
    world.update("run", "pay", "visa")
    world.run()
    world.crash()
    second = world.update("run", "pay", "visa")
    world.run()
    with pytest.raises(UpdateRefused, match="AlreadyPaid"):
        world.answer("run", second)


def test_the_first_decision_on_an_expense_stands(ledger):
    """A later approval does not reach the second approver's wait."""
    first, *_ = blocks_of(ROOT / "docs/write/approval.md")
    world = World(Registry.of(ledger.load(first.text)["expense"]), real=True)
    ledger.fault = world.die
    world.start("expense", [{"employee": "bob", "euros": 90}])
    world.run(until=world.approvals)
    [approval] = world.approvals()
    world.decide(approval.id, {"approved": False, "note": "too much"})
    with pytest.raises(CallbackOver):
        world.decide(approval.id, {"approved": True})
    world.run()
    assert world.result() == "rejected: too much"
