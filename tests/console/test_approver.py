"""In Chromium: an approver reads a request and decides it, and an operator traces an event."""

# ruff: noqa: D101

import re
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from enum import IntEnum

import pytest
from playwright.sync_api import expect
from pydantic import BaseModel, Field

from raftoral import (
    Approval,
    BlockingNode,
    Compute,
    Flow,
    Parallel,
    Race,
    ReceiveSignal,
    Registry,
    Saga,
    Sleep,
    Subscribe,
    Topic,
    activity,
    durable,
)
from raftoral.formats import FEATURES, NEWEST
from tests.console.browser import look
from tests.console.test_browser import browser, pytestmark  # noqa: F401
from tests.waiting import until

PHONE, DESKTOP = {"width": 390, "height": 844}, {"width": 1280, "height": 900}
BIG = 2**62 + 1
MARKUP = "<b id=x>Müller</b>"
REQUEST = {
    "employee": MARKUP,
    "euros": Decimal("260.50"),
    "receipt": BIG,
    "purpose": "Three days at the trade fair in Hanover, with a visit to the supplier of the new presses",
    "items": [
        {"what": "train", "euros": Decimal("120.00"), "legs": ["Berlin", "Hanover"]},
        {"what": "hotel", "euros": Decimal("118.10")},
        {"what": "taxi ", "euros": Decimal("22.40")},
    ],
}
RWF = """enum Choice { Pay(cents: int), Reject }
workflow cases version 1 () -> Choice {
  approval choice: Choice about "a claim"
  await choice as decision
  return decision
}"""


class Urgency(IntEnum):
    LOW = 1
    HIGH = 2


class Line(BaseModel):
    account: int
    euros: Decimal = Field(description="Without tax")
    tags: list[str] = []


class Payout(BaseModel):
    urgency: Urgency
    due: datetime
    lines: list[Line]
    fee: Line | None = None
    tip: Line | None
    shares: dict[str, int] = {}
    codes: list[int] = []


@dataclass
class Payment:
    cents: int


PAYMENTS = Topic("payments", Payment)
NEWS, NOTES = Topic("news", str), Topic("notes", str)


@durable
def claim() -> Flow[Payout]:
    return (yield from Approval("payout", REQUEST, Payout).timeout("3d"))


@durable
def leave(days: int) -> Flow[bool]:
    return (yield from Approval("leave", {"days": days, "who": "a-secret"})).approved


@durable
def many() -> Flow[None]:
    yield from Parallel("all", *(Approval(f"item-{n}", n) for n in range(60)))


@durable
def order(key: str, reads: bool = True) -> Flow[int]:
    yield from Subscribe(PAYMENTS, key)
    if not reads:
        yield from ReceiveSignal("never")
    return (yield from ReceiveSignal(PAYMENTS)).cents


def _notes() -> Flow[None]:
    while True:
        yield from ReceiveSignal("note", str)


@durable
def ticket() -> Flow[None]:
    yield from Race("first", _notes(), ReceiveSignal("close", Payment))


def _nap() -> Flow[None]:
    yield from Sleep("1h")


@durable
def napping() -> Flow[None]:
    yield from Saga(_nap())


@activity("charge")
def charge() -> None:
    raise ConnectionResetError("no response")


@durable
def charging() -> Flow[None]:
    yield from Compute("charge", charge)


@pytest.fixture(scope="module")
def node():
    anywhere = dict.fromkeys(("listen", "http"), "127.0.0.1:0")
    registry = Registry.of(
        claim, leave, many, order, ticket, napping, charging, charge, PAYMENTS, NEWS, NOTES
    )
    with BlockingNode(registry, data=":memory:", groups=2, dev=True, **anywhere) as made:
        yield made


@pytest.fixture
def tab(browser, node):  # noqa: F811
    """Opens a path with a new token, in a profile of its own."""
    contexts, errors = [], []

    def opened(path, name="ann", scopes="all", viewport=DESKTOP):
        context = browser.new_context(
            base_url=node.node.url, viewport=viewport, reduced_motion="reduce"
        )
        contexts.append(context)
        context.on("weberror", lambda each: errors.append(each.error))
        token = node.create_token(scopes, name=name)
        assert context.request.post("/session", data={"token": token}).ok
        page = context.new_page()
        page.goto(path)
        return page

    yield opened
    for each in contexts:
        each.close()
    assert errors == []


def asked(node, workflow, *args, **options):
    """Start a run, and return it with the address of its approval."""
    run = node.start(workflow, *args, **options)
    approval = until(lambda: node.show(run.id).approvals)[0]
    return run, f"/approvals?id={approval.id}"


def type_in_two_fields(page, first, second):
    page.keyboard.type(first)
    page.keyboard.press("Tab")
    page.keyboard.type(second)


def update(page):
    page.evaluate("live.refresh(true)")


expect.set_options(timeout=8000)  # TMP


def look_at_both(page, name):
    for label, viewport in (("phone", PHONE), ("desktop", DESKTOP)):
        page.set_viewport_size(viewport)
        page.evaluate("scrollTo(0, 0)")
        look(page, f"{name}-{label}", is_whole=True)


@pytest.mark.release
def test_a_topic_marks_the_event_that_no_run_has_received(tab, node):
    """A mistyped key differs from one whose run has completed, and its event can be published again."""
    runs = {n: node.start(order, f"pay_{n}", id=f"order-{n}") for n in (2006, 2007)}
    node.start(order, "pay_2008", False, id="order-2008")
    for key in ("pay_2006", "pay_2070", "pay_2007 ", "pay_2008"):
        node.publish(PAYMENTS, key, Payment(BIG), id=f"evt-{key}")
    assert runs[2006].result(60) == BIG
    until(lambda: node.show("order-2008").unread and node.show("order-2007").subscriptions)
    page = tab("/workflows/topic.payments", scopes="read,values,publish_event:payments")
    row = lambda key: page.locator("#keys tr", has=page.get_by_text(key, exact=True))  # noqa: E731
    expect(row("pay_2006")).to_contain_text("Received by order-2006")
    expect(row("pay_2070")).to_contain_text(re.compile(rf"No run has received it\.\s+cents {BIG}"))
    expect(row('"pay_2007 "')).to_contain_text("No run has received it")
    expect(row("pay_2008")).to_contain_text("Unread in order-2008")
    expect(row("pay_2007")).to_contain_text(re.compile(r"order-2007\s+no event"))
    expect(page.locator(".unreceived")).to_have_count(3)
    expect(page.locator("#count")).to_contain_text("5 keys in use")
    look_at_both(page, "topic")
    page.get_by_role("button", name="Publish an event").click()
    page.locator("dialog").get_by_label("Key").fill("pay_2007")
    page.get_by_label("cents").fill(str(BIG))
    page.keyboard.press("Enter")
    assert runs[2007].result(60) == BIG
    page.get_by_role("link", name="pay_2070").click()
    expect(page.locator("#kept")).to_contain_text(re.compile(rf"topic:\w+:\w+\s+cents\s*{BIG}"))
    assert not re.search("cannot|sleeping|Send event", page.inner_text("main"))
    look_at_both(page, "topic-key")
    for event, count in (("evt-pay_2070", 1), ("evt-other", 0)):
        page.get_by_label("Event to find").fill(event)
        page.keyboard.press("Enter")
        page.wait_for_url(f"**?event={event}")
        expect(page.locator("#kept tbody tr")).to_have_count(count)


@pytest.mark.release
def test_a_request_is_read_and_nested_values_are_entered_on_a_phone(tab, node):
    """No number is rounded on either way, and text stays text."""
    run, address = asked(node, claim, id="claim-17")
    page = tab("/approvals", viewport=PHONE)
    assert page.evaluate("document.querySelector('#approvals').scrollWidth") <= PHONE["width"]
    look_at_both(page, "inbox")
    page.set_viewport_size(PHONE)
    page.goto(address)
    for text in (MARKUP, "260.50", str(BIG), REQUEST["purpose"], "118.10", '"taxi "'):
        box = page.locator(".request").get_by_text(text, exact=True).bounding_box()
        assert 0 < box["x"] < box["x"] + box["width"] < PHONE["width"], text
    page.get_by_label("urgency").select_option(label="HIGH")
    page.get_by_label("due").fill("2030-01-31T09:00:00.123+01:00")
    lines, exact = page.get_by_role("group", name="lines"), "0.12345678901234567890123"
    for account, euros in (("1", "1"), (str(BIG), "12,50"), ("3", exact)):
        lines.get_by_role("button", name="Add to lines").click()
        lines.get_by_label("account").last.fill(account)
        lines.get_by_label("euros").last.fill(euros)
    lines.get_by_role("button", name="Remove from lines").first.click()
    lines.get_by_role("button", name="Add to tags").last.click()
    page.keyboard.type(MARKUP)
    expect(lines.get_by_label("Without tax").first).to_have_attribute("placeholder", "0.60")
    page.get_by_role("button", name="Fill in fee").click()
    type_in_two_fields(page, "7", "2.00")
    page.get_by_role("button", name="Add to shares").click()
    type_in_two_fields(page, "__proto__", str(BIG))
    page.get_by_role("group", name="codes").get_by_role("button", name="Enter JSON").click()
    page.keyboard.type(f"[{BIG}]\n")
    expect(page.locator("#chosen .wrong")).to_contain_text("decimal")
    look_at_both(page, "approval")
    lines.get_by_label("euros").first.fill("12.50")
    page.keyboard.press("Enter")
    expected = Payout(
        urgency=Urgency.HIGH,
        due=datetime(2030, 1, 31, 8, 0, 0, 123_000, UTC),
        lines=[Line(account=BIG, euros="12.50"), Line(account=3, euros=exact, tags=[MARKUP])],
        fee=Line(account=7, euros="2.00"),
        tip=None,
        shares={"__proto__": BIG},
        codes=[BIG],
    )
    result = run.result(60)
    assert (result, str(result.lines[0].euros)) == (expected, "12.50")
    expect(page.locator("#chosen")).to_contain_text(exact)
    assert page.locator("#x").count() == 0


def test_each_tab_says_whether_its_decision_has_counted(tab, node):
    """All show the one that has, also with a token for only this workflow."""
    run, address = asked(node, leave, 3)
    narrow = "list_approvals:leave,show_approval:leave,decide:leave,values"
    choices = {"ann": "yes", "bob": "no", "eve": "yes"}
    pages = {name: tab(address, name, narrow) for name in choices}
    for name, page in pages.items():
        page.get_by_label("approved").select_option(choices[name])
        page.get_by_label("note").fill("as agreed")  # The focus keeps the form on the page.
    texts = ("has counted", "did not count", "ann had already made the same one")
    for page, text in zip(pages.values(), texts, strict=True):
        page.keyboard.press("Enter")
        expect(page.locator("#mine")).to_contain_text(text)
        update(page)
        expect(page.locator("#mine")).to_contain_text(text)
        expect(page.locator("#chosen")).to_contain_text(
            re.compile(r"by ann.*approved\s*true", re.DOTALL)
        )
        expect(page.locator("#chosen").get_by_role("link", name=run.id)).to_be_visible()
    look_at_both(pages["bob"], "approval-lost")
    events = tab(f"/runs/{run.id}/events").locator("tr", has_text="CallbackEnded")
    expect(events).to_contain_text('by: "ann"')


@pytest.mark.release
def test_a_hidden_request_is_called_hidden(tab, node):
    """So is the decision."""
    _, address = asked(node, leave, 4)
    page = tab(address, scopes="read,act")
    expect(page.locator("#chosen")).to_contain_text("The request is hidden")
    assert not re.search("null|a-secret", page.inner_text("main"))
    node.decide(address.partition("=")[2], {"approved": True, "note": "a-secret"})
    expect(page.locator("#chosen")).to_contain_text("The decision is hidden")
    assert "a-secret" not in page.content()


@pytest.mark.release
def test_typed_values_stay_when_another_signal_moves_the_run(tab, node):
    run = node.start(ticket)
    until(lambda: len(node.show(run.id).standing) == 2)
    page = tab(f"/runs/{run.id}")
    note = page.locator("form[data-label='Send note']")
    step = note.get_attribute("data-step")
    page.get_by_label("cents").fill("250")
    page.locator("h1").click()
    run.signal("note", "hello")
    expect(note).not_to_have_attribute("data-step", step)
    assert page.get_by_label("cents").input_value() == "250"
    page.get_by_role("button", name="Send close").click()
    expect(page.locator("#state")).to_contain_text("Completed")


@pytest.mark.release
def test_typed_values_stay_at_midnight(tab, node):
    """The times of the approval then get their dates."""
    _, address = asked(node, claim)
    page = tab(address)
    before = page.locator("#chosen time").first.inner_text()
    page.get_by_label("due").fill("tomorrow")
    page.get_by_role("button", name="Add to lines").click()
    page.keyboard.type("4711")
    page.locator("h1").click()
    node.advance_clock(timedelta(days=1))
    expect(page.locator("#chosen time").first).not_to_have_text(before)
    assert [page.get_by_label(each).input_value() for each in ("due", "account")] == [
        "tomorrow",
        "4711",
    ]


@pytest.mark.release
def test_the_inbox_names_its_filter_counts_and_keeps_its_page(tab, node):
    run = node.start(many)
    until(lambda: len(node.show(run.id).approvals) == 60)
    page = tab("/approvals?workflow=x")
    expect(page.locator("#filter")).to_contain_text("Only the workflow x")
    page.get_by_role("link", name="Show all").click()
    page.get_by_role("link", name="many", exact=True).first.click()
    expect(page.locator("#count")).to_contain_text("60 open")
    page.get_by_role("link", name="Next").click()
    expect(page.locator("#approvals tbody tr")).to_have_count(10)
    page.locator("#approvals b").first.click()
    expect(page.locator("#chosen")).to_be_visible()
    expect(page.locator("#approvals tbody tr")).to_have_count(10)


@pytest.mark.release
def test_a_phone_shows_that_the_page_is_not_current_wherever_it_is_scrolled(tab):
    page = tab("/workflows/claim", viewport=PHONE | {"height": 300})
    page.route("**/workflows/claim", lambda route: route.abort())
    page.evaluate("scrollTo(0, 500)")
    expect(page.locator("#offline")).to_be_in_viewport()
    expect(page.locator("#health")).to_be_hidden()


@pytest.mark.release
def test_the_pages_work_before_the_upgrade_is_finished(tab, node, monkeypatch):
    """A node of the last release cannot trace an event, or find a decision."""
    node.publish(NOTES, "early", "a note")
    run, address = asked(node, leave, 5)
    for feature in ("traced_events", "approval_outcomes"):
        monkeypatch.setitem(FEATURES, feature, NEWEST + 1)
    page = tab(address)
    page.get_by_label("approved").select_option("yes")
    page.get_by_role("button", name="Decide").click()
    expect(page.locator("#mine")).to_contain_text("with the values that you sent")
    expect(page.locator("#chosen")).to_contain_text("already decided by ann")
    expect(page.locator("#chosen").get_by_role("link", name=run.id)).to_be_visible()
    for path in ("/workflows/topic.notes?key=early", "/runs/topic.notes:early"):
        page.goto(path)
        expect(page.locator("main")).to_contain_text("1 event, shown after raftoral upgrade")


@pytest.mark.release
def test_the_keys_of_a_topic_are_paged_and_its_payloads_hidden(tab, node):
    """A key is text, and a token for another topic cannot publish."""
    keys = [f"{MARKUP}/{n}" for n in range(30)]
    for key in keys:
        node.publish(NEWS, key, "a-secret")
    page = tab("/workflows/topic.news", scopes="read,publish_event:payments")
    expect(page.locator("main")).to_contain_text("or just publish_event:news")
    first = page.locator("#keys .exact").all_inner_texts()
    page.get_by_role("link", name="Older keys").click()
    expect(page.locator("#keys .exact")).to_have_count(5)
    assert sorted(first + page.locator("#keys .exact").all_inner_texts()) == sorted(keys)
    assert "a-secret" not in page.content()
    page.locator("#keys .exact").first.click()
    expect(page.locator("#kept")).to_contain_text("The payload is hidden")
    assert ("a-secret" in page.content(), page.locator("#x").count()) == (False, 0)


@pytest.mark.release
def test_a_case_with_fields_is_decided(tab, node):
    """Its JSON is a list."""
    node.deploy(RWF)
    run, address = asked(node, "cases")
    page = tab(address)
    page.get_by_label("cents").fill("5")
    page.keyboard.press("Enter")
    expect(page.locator("#mine")).to_contain_text("has counted")
    assert node.wait(run.id).result == ["Pay", {"cents": 5}]


@pytest.mark.release
def test_a_cancelled_sleep_shows_how_long_it_has_lasted(node):
    run = node.start(napping)
    until(lambda: any(each.due for each in node.show(run.id).standing))
    node.advance_clock("9m")
    node.cancel(run.id)
    node.wait(run.id)
    assert [each.summary[:16] for each in node.stops(run.id).lanes] == ["stopped after 9m"]


@pytest.mark.release
def test_the_dialog_of_many_verdicts_takes_a_reason_and_drops_its_error(tab, node):
    """Steps in doubt that are not idempotent are selected by a tick."""
    runs = [node.start(charging) for _ in range(2)]
    until(lambda: all(node.show(each.id).holds for each in runs))
    page = tab("/")
    page.get_by_role("button", name="Attempt again").click()
    page.get_by_label("Reason").fill("the bank has neither")
    page.locator("dialog .first").click()
    expect(page.locator("dialog .wrong")).to_have_text("No run is selected.")
    page.locator("dialog .children input").check()
    expect(page.locator("dialog .wrong")).to_be_hidden()
    page.locator("dialog .first").click()
    expect(page.locator("#said")).to_contain_text("Done for 2 of 2")
    page.goto(f"/runs/{runs[0].id}/events")
    expect(page.locator("#events")).to_contain_text("the bank has neither")
