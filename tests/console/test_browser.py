"""In Chromium: an action takes effect once, and a page is current or says that it is not."""

import re
import shutil
import threading
from contextlib import ExitStack
from dataclasses import dataclass
from datetime import UTC, date, datetime

import pytest
import uvicorn
from playwright.sync_api import expect, sync_playwright
from starlette.applications import Starlette
from starlette.routing import Mount

from raftoral import (
    BlockingNode,
    Checkpoint,
    Compute,
    ContinueAsNew,
    Flow,
    Parallel,
    ReceiveSignal,
    Registry,
    activity,
    durable,
)
from raftoral.security import certificates
from tests.api.test_proxy import PAGE
from tests.harness.bench.processes import free_port
from tests.harness.chaos.proxied import NGINX, Nginx
from tests.waiting import until

CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser")
pytestmark = [
    pytest.mark.long,
    pytest.mark.processes,
    pytest.mark.skipif(not CHROMIUM, reason="there is no Chromium: apt-get install chromium"),
]
expect.set_options(timeout=60_000)
repaired = threading.Event()


@durable
def payments() -> Flow[list[int]]:
    """Take amounts until one is 0."""
    amounts = []
    while amount := (yield from ReceiveSignal("paid", int)):
        amounts.append(amount)
    return amounts


@durable
def clicks() -> Flow[None]:
    """Take signals without a payload."""
    while True:
        yield from ReceiveSignal("click")


@activity("print", raises=OSError)
def print_label() -> None:
    if not repaired.is_set():
        raise OSError("no paper")


@durable
def label() -> Flow[None]:
    yield from Compute("print", print_label)


@durable
def rounds(number: int) -> Flow[None]:
    """Continue as new at each signal."""
    yield from Checkpoint("first", number)
    yield from Checkpoint("second", number)
    yield from Checkpoint("third", number)
    yield from ReceiveSignal("next")
    yield from ContinueAsNew(number + 1)


@durable
def careful() -> Flow[None]:
    try:
        yield from ReceiveSignal("never")
    finally:
        yield from ReceiveSignal("cleaned")


@dataclass
class Parcel:
    """Fields whose form is not obvious."""

    due: date
    photo: bytes
    copies: int = 3


@activity("weigh")
def weigh() -> None:
    pass


@durable
def post(parcel: Parcel, carrier: str = "rail") -> Flow[str]:
    yield from Parallel("all", Compute("a", weigh), Compute("b", weigh), ReceiveSignal("sent"))
    return f"{parcel.copies} by {carrier}"


@pytest.fixture(scope="module")
def node():
    anywhere = dict.fromkeys(("listen", "http"), "127.0.0.1:0")
    registry = Registry.of(payments, clicks, label, rounds, careful, post, print_label, weigh)
    with BlockingNode(registry, data=":memory:", groups=1, trust="all", **anywhere) as made:
        yield made


@pytest.fixture(scope="module")
def browser():
    flags = ["--disable-gpu", "--no-proxy-server"]
    with sync_playwright() as driver:
        yield driver.chromium.launch(executable_path=CHROMIUM, args=flags)


@pytest.fixture
def page(browser, node):
    with browser.new_context(base_url=node.node.url, reduced_motion="reduce") as context:
        context.set_default_timeout(60_000)
        errors = []
        context.on("weberror", lambda each: errors.append(each.error))
        yield context.new_page()
        assert errors == []


def waiting(node, workflow, *args, **options):
    run = node.start(workflow, *args, **options)
    until(lambda: any(each.kind == "signal" for each in node.show(run.id).standing))
    return run


def lose_response(page, url):
    def lose(route):
        route.fetch()
        route.abort()

    page.route(url, lose, times=1)


def double_click(page, button, between=lambda: None):
    """Click twice at one place. The page's timers stand still meanwhile, so a slow machine changes nothing."""
    button.hover()
    page.clock.pause_at(page.evaluate("Date.now() / 1000") + 30)
    for count in (1, 2):
        page.mouse.down(click_count=count)
        page.mouse.up(click_count=count)
        if count == 1:
            between()
            page.clock.run_for(450)
    page.clock.resume()


def pay_twice_after_a_lost_response(page, run):
    step = page.locator(".answer").get_attribute("data-step")
    lose_response(page, "**/signals/paid")
    page.fill(".answer input", "400")
    page.get_by_role("button", name="Send paid").click()
    expect(page.locator(".answer")).not_to_have_attribute("data-step", step)
    expect(page.locator(".answer .wrong")).to_contain_text("safe to try again")
    page.fill(".answer input", "400")
    page.get_by_role("button", name="Send paid").click()
    expect(page.locator("#said")).to_contain_text("takes effect once")
    run.signal("paid", 0)
    assert run.result(60) == [400]


def test_a_signal_that_is_sent_again_from_the_next_form_counts_once(page, node):
    run = waiting(node, payments)
    page.goto(f"/runs/{run.id}")
    pay_twice_after_a_lost_response(page, run)


def test_a_double_click_sends_one_signal(page, node):
    """The next wait's button is under the pointer by then."""
    run, sent = waiting(node, clicks), []
    page.clock.install()
    page.goto(f"/runs/{run.id}")
    page.on("request", lambda each: each.method == "POST" and sent.append(each))
    form = page.locator(".answer")
    step = form.get_attribute("data-step")

    def show_next_wait():
        expect(page.locator("#said")).to_contain_text("done")
        until(lambda: node.show(run.id).standing[0].path != step)
        page.evaluate("live.refresh(true)")
        expect(form).not_to_have_attribute("data-step", step)

    double_click(page, form.get_by_role("button"), show_next_wait)
    expect(page.locator(".answer[aria-busy], .settling")).to_have_count(0)
    assert len(sent) == 1
    form.get_by_role("button").click()
    until(lambda: page.evaluate("true") and len(sent) == 2)


@pytest.mark.release
def test_an_action_that_is_repeated_in_a_new_dialog_keeps_its_request(page, node):
    repaired.clear()
    run = node.start(label)
    node.wait(run.id)
    page.goto(f"/runs/{run.id}")
    lose_response(page, "**/retry")
    for _ in range(2):
        page.get_by_role("button", name="Retry").click()
        with page.expect_request("**/retry") as sent:
            page.locator("dialog .first").click()
        assert sent.value.post_data_json == {"generation": 0}
        expect(page.locator("dialog[open] form[aria-busy]")).to_have_count(0)
        page.keyboard.press("Escape")
        expect(page.locator("#steps")).to_have_attribute("data-generation", "1")
        expect(page.locator("#state")).to_contain_text("Failed")
    assert node.show(run.id).generation == 1


@pytest.mark.release
def test_a_double_click_in_a_dialog_selects_nothing_behind_it(page, node):
    run = waiting(node, payments)
    page.clock.install()
    page.goto(f"/runs/{run.id}")
    page.get_by_text("More", exact=True).click()
    page.get_by_role("button", name="Pause").click()
    page.fill("dialog input", "a check")
    is_closed = expect(page.locator("dialog")).to_be_hidden
    double_click(page, page.locator("dialog .first"), is_closed)
    assert page.evaluate("getSelection().isCollapsed")
    expect(page.locator("#state")).to_contain_text("Paused")


@pytest.mark.release
def test_the_card_of_a_failure_follows_a_retry_from_elsewhere(page, node):
    repaired.clear()
    run = node.start(label)
    node.wait(run.id)
    page.goto(f"/runs/{run.id}")
    expect(page.locator("#why details[open]")).to_contain_text("no paper")
    repaired.set()
    node.retry(run.id)
    expect(page.locator("#why h2")).to_contain_text("completed")


@pytest.mark.release
def test_the_address_of_an_event_keeps_its_generation(page, node):
    run = waiting(node, rounds, 7)
    page.goto(f"/runs/{run.id}")
    page.locator("#at").fill("3")
    page.wait_for_url(re.compile(r"\?at=3"))
    address = page.url
    page.reload()
    expect(page.locator("#replay")).to_have_attribute("data-shown", "3")
    expect(page.locator("#moved")).to_be_hidden()
    run.signal("next")
    expect(page.locator("#moved")).to_contain_text("of generation 0")
    page.goto(address)
    page.get_by_role("link", name="Show that event").click()
    expect(page.locator("#events tbody tr").first).to_contain_text(
        re.compile(r"second\s+value\W*7")
    )


@pytest.mark.release
def test_a_filter_that_cannot_be_read_is_an_error(page, node):
    labels = {"tenant": "acme corp", "customer": "c17"}
    run = node.start_run(payments, labels=labels)
    page.goto("/")
    for text in ("tenant=acme corp and customer=c17", "tenant=acme or x", "tenant='acme corp'"):
        page.get_by_label("Filter").fill(text)
        page.keyboard.press("Enter")
        expect(page.locator("#table [role=alert]")).to_be_visible()
        expect(page.locator("#table")).not_to_contain_text("0 runs")
    page.goto("/?where=tenant%3Dacme+corp")
    expect(page.locator("#table")).to_contain_text(run.id)
    expect(page.get_by_label("Filter")).to_have_value('labels.tenant == "acme corp"')


@pytest.mark.release
def test_many_open_pages_leave_a_connection_for_an_action(page, node):
    runs = [waiting(node, payments) for _ in range(7)]
    for run in runs:
        (last := page.context.new_page()).goto(f"/runs/{run.id}")
    last.fill(".answer input", "0")
    last.keyboard.press("Enter")
    expect(last.locator("#state")).to_contain_text("Completed")


@pytest.mark.release
def test_a_page_says_when_it_is_not_current(page, node):
    """Its node is silent, or a dialog holds a change back. The page of a deleted run says that."""
    run, note, held = waiting(node, payments), page.locator("#offline"), []
    page.goto(f"/runs/{run.id}")
    page.route(page.url, lambda route: held.append(route), times=1)
    expect(note).to_be_visible()
    held.pop().continue_()
    expect(note).to_be_hidden()
    page.get_by_text("More", exact=True).click()
    page.get_by_role("button", name="Terminate").click()
    run.signal("paid", 0)
    expect(note).to_be_visible()
    page.keyboard.press("Escape")
    expect(page.locator("#state")).to_contain_text("Completed")
    expect(note).to_be_hidden()
    node.delete(run.id)
    expect(page.locator("h1")).to_have_text(re.compile("Not found|Expired"))


@pytest.mark.release
def test_the_dialogs_of_a_paused_run_say_when_it_cleans_up(page, node):
    run = waiting(node, careful)
    node.pause(run.id)
    page.goto(f"/runs/{run.id}")
    page.get_by_text("More", exact=True).click()
    page.get_by_role("button", name="Cancel the run").click()
    expect(page.locator("dialog")).to_contain_text("only once you resume it")
    page.keyboard.type("not wanted\n")
    expect(page.locator("#why")).to_contain_text("cancellation is pending")
    page.get_by_role("button", name="Resume").click()
    expect(page.locator("dialog")).to_contain_text("now cleans up")
    page.locator("dialog .first").click()
    expect(page.locator("#state")).to_contain_text("Cancelling")


@pytest.mark.release
def test_the_start_form_shows_defaults_and_formats_and_trims_the_id(page, node):
    page.goto("/workflows/post")
    page.get_by_role("button", name="Start a run").click()
    expect(page.get_by_label("copies")).to_have_attribute("placeholder", "default: 3")
    expect(page.get_by_label("carrier")).to_have_attribute("placeholder", "default: 'rail'")
    page.get_by_label("due").fill(page.get_by_label("due").get_attribute("placeholder"))
    page.get_by_placeholder("base64").fill("AAAA")
    page.get_by_label("Id of the run").fill("p-1 ")
    page.keyboard.press("Enter")
    page.wait_for_url("**/runs/p-1")
    expect(page.locator("#picture .badge")).to_have_text(["✓ 2 in all"])
    node.start(payments, id="spaced ")
    for typed, found in (("spaced ", "spaced%20"), (" p-1 ", "p-1")):
        page.fill("#find input", typed)
        page.keyboard.press("Enter")
        page.wait_for_url(f"**/runs/{found}")


@pytest.mark.release
@pytest.mark.skipif(NGINX is None, reason="nginx is not installed: apt install nginx-light")
def test_the_console_works_under_a_prefix_behind_a_proxy_with_https(browser, node, tmp_path):
    now, inner, outer = datetime.now(UTC), free_port(), free_port()
    certificates.create_authority(tmp_path / "ca", "shop", now)
    files = certificates.issue(tmp_path / "ca", "flows", ["127.0.0.1"], now)
    (config,) = re.findall(r"```nginx\n(.*?)```", PAGE.read_text(), re.DOTALL)
    here = {"443": f"127.0.0.1:{outer}", "/etc/ssl/flows": files, "7480": inner}
    app = Starlette(routes=[Mount("/ops", node.node.asgi())])
    server = uvicorn.Server(uvicorn.Config(app, port=inner, log_config=None))
    with ExitStack() as stack:
        (serving := threading.Thread(target=server.run)).start()
        stack.callback(serving.join)
        stack.callback(setattr, server, "should_exit", True)
        until(lambda: server.started)
        config = re.sub("|".join(here), lambda found: str(here[found[0]]), config)
        stack.enter_context(Nginx(tmp_path, config, outer))
        page = stack.enter_context(browser.new_context(ignore_https_errors=True)).new_page()
        run = waiting(node, payments)
        page.goto(f"https://127.0.0.1:{outer}/ops/", wait_until="networkidle")
        page.keyboard.type(f"{node.create_token('all')}\n")
        page.fill("#find input", run.id)
        page.keyboard.press("Enter")
        page.wait_for_url(f"**/ops/runs/{run.id}")
        pay_twice_after_a_lost_response(page, run)
        expect(page.locator("#why h2")).to_contain_text("completed")
        expect(page.locator("#replay")).to_have_attribute("data-shown", re.compile(r"\d"))
