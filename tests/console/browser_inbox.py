"""The inbox of approvals in real Chromium: `make browser`."""

import pytest
from playwright.sync_api import expect, sync_playwright

from raftoral import Approval, BlockingNode, Flow, Registry, durable
from tests.console.browser import CHROMIUM, look, sign_in
from tests.waiting import until

pytestmark = pytest.mark.skipif(
    not CHROMIUM, reason="there is no Chromium: apt-get install chromium"
)


@durable
def payments(payee: str) -> Flow[list[str]]:
    """Ask twice, so that a repeated click could reach the second request."""
    notes = []
    for number in range(2):
        decision = yield from Approval(f"pay-{number}", {"payee": payee, "cents": 184_000})
        notes.append(decision.note)
    return notes


@pytest.fixture
def node():
    """A node with one run that waits."""
    anywhere = dict.fromkeys(("listen", "http"), "127.0.0.1:0")
    with BlockingNode(Registry.of(payments), data=":memory:", groups=1, **anywhere) as made:
        made.start(payments, "Nordfracht", id="invoice")
        until(made.approvals)
        yield made


@pytest.fixture
def page(node):
    """A window that has filled in the form of the first approval."""
    with sync_playwright() as driver:
        browser = driver.chromium.launch(executable_path=CHROMIUM, args=["--disable-gpu"])
        page = browser.new_context(base_url=node.node.url, reduced_motion="reduce").new_page()
        sign_in(page, node.create_token("all", name="ann"))
        page.get_by_role("link", name="Approvals").click()
        page.get_by_role("link", name="pay-0").click()
        expect(page.locator("#chosen")).to_contain_text("184000")
        page.get_by_label("approved").select_option("yes")
        page.get_by_label("note").fill("once")
        look(page, "approvals")
        yield page


def check_decided_once(page, node):
    """Check that the first approval has Ann's decision, and the second one none."""
    expect(page.locator("#chosen")).to_contain_text("was decided by ann")
    expect(page.locator("#approvals")).to_contain_text("pay-1")
    [second] = node.approvals()
    node.decide(second.id, {"approved": True, "note": "later"})
    assert node.wait("invoice").result == ["once", "later"]


def test_a_double_click_decides_one_approval(page, node):
    """The next request of the run stays open."""
    page.get_by_role("button", name="Decide").click(click_count=2, delay=60)
    check_decided_once(page, node)


def test_a_decision_whose_response_is_lost_can_be_sent_again(page, node):
    """The page has not heard of the first one either."""

    def lose(route):
        route.fetch()
        route.abort()

    page.route("**/v1/approvals/decide", lose, times=1)
    page.get_by_label("note").press("Enter")
    expect(page.locator("#chosen .wrong")).to_contain_text("safe to try again")
    with page.expect_response("**/v1/approvals/decide") as repeated:
        page.get_by_label("note").press("Enter")
    assert repeated.value.ok
    check_decided_once(page, node)
