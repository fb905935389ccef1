"""The console in real Chromium, on three real nodes: `make browser`. The tests are one story, in their order."""

from __future__ import annotations

import json
import os
import re
import shutil
from pathlib import Path
from statistics import median
from time import perf_counter
from typing import TYPE_CHECKING, NamedTuple

import pytest
from playwright.sync_api import Browser, Page, expect, sync_playwright

from raftoral import Client
from raftoral.cli import main
from raftoral.transport.unix import socket_of
from tests.console import load, shop
from tests.harness.bench.processes import Cluster
from tests.waiting import until

if TYPE_CHECKING:
    from collections.abc import Iterator

CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser")
pytestmark = pytest.mark.skipif(
    not CHROMIUM, reason="there is no Chromium: apt-get install chromium"
)

ROOT = Path(__file__).parents[2]
SCREENS = ROOT / "build" / "screens"
AUDIT = Path(__file__).with_name("audit.js").read_text()
CONTROLS = {
    "button",
    "link",
    "textbox",
    "searchbox",
    "combobox",
    "slider",
    "DisclosureTriangle",
    "dialog",
    "image",
}
PAGES = {
    "runs": "/",
    "run-failed": "/runs/o-7719",
    "run-waiting": "/runs/o-7724",
    "run-python": "/runs/p-1",
    "run-branches": "/runs/f-1",
    "run-race": "/runs/v-1",
    "run-parked": "/runs/b-1",
    "events": "/runs/o-7719/events",
    "workflows": "/workflows/order?version=1",
    "workflows-new": "/workflows/order",
    "cluster": "/cluster?dead=2",
    "schedules": "/schedules",
}
RUNS = int(os.environ.get("RUNS") or 0)
expect.set_options(timeout=20_000)


class Shop(NamedTuple):
    """Three nodes, and a token with all scopes."""

    nodes: Cluster
    client: Client
    token: str
    down: Path


@pytest.fixture(scope="module")
def day(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    """The shop on nodes that trust nobody."""
    folder = tmp_path_factory.mktemp("shop")
    (down := folder / "down").touch()
    environment = {"GATEWAY_DOWN": str(down), "RAFTORAL_TRUST": "none"}
    with Cluster(folder, app=Path(shop.__file__), size=0, environment=environment) as made:
        made.grow(3)
        data = str(folder / "node-1")
        with Client(f"unix:{socket_of(data)}", timeout=120) as client:
            token = client.create_token("all", name="ann")
            made.client.headers["authorization"] = f"Bearer {token}"
            made.wait_full()
            shop.fill(client)
            new = shop.ORDER.replace("version 1", "version 2").replace(
                "  try {", "  sleep 1ms\n  try {"
            )
            (folder / "order.rwf").write_text(new)
            assert (
                main(
                    ["deploy", str(folder / "order.rwf"), "--node", data, "--note", "with a pause"]
                )
                == 0
            )
            yield Shop(made, client, token, down)


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    """Chromium."""
    with sync_playwright() as driver:
        yield driver.chromium.launch(
            executable_path=CHROMIUM, args=["--disable-gpu", "--disable-quic"]
        )


@pytest.fixture
def page(browser: Browser, day: Shop) -> Iterator[Page]:
    """A window at the first node, signed in by keyboard. After that, its console must stay empty."""
    with browser.new_context(base_url=day.nodes.members[0].url, reduced_motion="reduce") as context:
        page, errors = context.new_page(), []
        sign_in(page, day.token)
        page.on("console", lambda message: errors.append(message.text))
        page.on("pageerror", lambda error: errors.append(str(error)))
        yield page
        assert errors == []


def sign_in(page: Page, token: str) -> None:
    """Sign in at the first page."""
    page.goto("/", wait_until="networkidle")
    look(page, "sign-in")
    page.keyboard.type(f"{token}\n")
    expect(page.locator("h1")).to_contain_text(re.compile("attention|runs? "))


def look(page: Page, name: str, *, is_whole: bool = False) -> None:
    """Save a screenshot, and check width, contrast and the names of controls."""
    page.screenshot(path=SCREENS / f"{name}.png", caret="initial", full_page=is_whole)
    tree = page.context.new_cdp_session(page).send("Accessibility.getFullAXTree")["nodes"]
    controls = [each for each in tree if not each["ignored"] and each["role"]["value"] in CONTROLS]
    assert controls
    assert [each["role"] for each in controls if not each["name"]["value"].strip()] == [], name
    assert page.evaluate(AUDIT) == [], name


def visit(page: Page, path: str) -> None:
    """Open a page, and wait for its replay."""
    page.goto(path)
    if path.startswith("/runs/") and "/events" not in path:
        page.wait_for_selector("#replay[data-shown]")


def tab_to(page: Page, words: str, keys: str = "\n") -> None:
    """Press Tab until a control begins with these words, and type there."""
    page.wait_for_load_state()
    for _ in range(80):
        page.keyboard.press("Tab")
        name = page.evaluate(
            "(e => e.ariaLabel ?? (e.labels?.[0] ?? e).textContent)(document.activeElement)"
        )
        if name.strip().startswith(words):
            return page.keyboard.type(keys)
    raise AssertionError(f"the keyboard does not reach {words}")


@pytest.mark.parametrize("scheme", ["light", "dark"])
@pytest.mark.parametrize("width", [1280, 390])
def test_each_page(page: Page, width: int, scheme: str) -> None:
    """With a dialog and a menu too."""
    page.set_viewport_size({"width": width, "height": 1000 if width > 400 else 1400})
    page.emulate_media(color_scheme=scheme)
    for name, path in PAGES.items():
        visit(page, path)
        look(page, f"{name}-{width}-{scheme}")
    visit(page, "/runs/o-7724")
    tab_to(page, "More")
    look(page, f"menu-{width}-{scheme}")
    tab_to(page, "Cancel")
    look(page, f"dialog-{width}-{scheme}")


def test_the_audit_finds_what_is_wrong(page: Page) -> None:
    """A pale and wide heading."""
    page.evaluate(
        "Object.assign(document.querySelector('.filters h2').style, {color: '#999', minWidth: '2000px'})"
    )
    assert len(page.evaluate(AUDIT)) == 2


def test_a_wide_diagram_fits_and_opens_at_its_failure(page: Page, day: Shop) -> None:
    """On a laptop's screen, even if the statement that failed has no shape."""
    steps = "".join(f"compute step{n} = echo({n})\n" for n in range(12))
    branches = "".join(f"branch b{n} {{ compute echo({n}) }}\n" for n in range(7))
    day.client.deploy(
        "activity echo(number: int) -> int idempotent\nworkflow wide version 1 () -> int {\n"
        f"parallel {{ {branches} }}\n{steps}let share = 1 // step0\nreturn share\n}}"
    )
    day.client.wait(day.client.start("wide", id="w-1").id, or_parked=True)
    page.set_viewport_size({"width": 1366, "height": 768})
    for path in ("/workflows/wide", "/runs/w-1"):
        visit(page, path)
        assert page.locator("#picture").evaluate("pane => pane.scrollWidth <= pane.clientWidth")
    failure, slider = page.locator("#picture .token.person"), page.locator("#replay")
    expect(failure).to_be_in_viewport()
    assert failure.bounding_box()["y"] < slider.bounding_box()["y"]
    expect(page.get_by_role("button", name="Retry")).to_have_count(0)
    look(page, "run-wide")


def test_runs_are_counted_on_the_picture(page: Page) -> None:
    """One waits, and four have failed."""
    visit(page, PAGES["workflows"])
    expect(page.locator(".badge")).to_have_text(["1", "✕ 4"])


def test_keyboard_why_it_failed_its_first_failure_and_retry(page: Page, day: Shop) -> None:
    """The page follows the run to its end."""
    tab_to(page, "o-7719")
    expect(page.locator("#why")).to_contain_text("payments.charge failed 5 times")
    expect(page.locator("#why")).to_contain_text("gateway answered 503")
    page.wait_for_selector("#replay[data-shown]")
    tab_to(page, "First failure")
    expect(page.locator("#told")).to_contain_text("Attempt 1 of payments.charge failed")
    expect(page.locator("#picture .here")).to_contain_text("payments.charge")
    expect(page).to_have_url(re.compile(r"\?at=8&generation=0&"))
    for _ in range(4):
        page.keyboard.press("ArrowLeft")
    expect(page.locator("#values")).not_to_contain_text("reservation")
    expect(page.locator("#source .cur")).to_contain_text("await approved")
    day.down.unlink()
    tab_to(page, "Retry")
    expect(page.locator("dialog")).to_contain_text("raftoral retry o-7719")
    assert day.client.show("o-7719").status == "failed"
    tab_to(page, "Retry")
    expect(page.locator("#why")).to_contain_text("It completed")
    expect(page.locator("#people")).to_contain_text("ann: retry")
    assert (
        "(ann) from 127.0.0.1: 'POST /v1/runs/o-7719/retry': ok"
        in day.nodes.members[0].log.read_text()
    )


def test_keyboard_approve(page: Page, day: Shop) -> None:
    """What is typed outlasts updates of the page, and a large number arrives exactly."""
    page.keyboard.type("/o-7724\n")
    page.wait_for_selector("#replay[data-shown]")
    tab_to(page, "by", "ann")
    page.wait_for_timeout(2_000)
    tab_to(page, "ok", "y")
    tab_to(page, "Send approved", "\n\n")
    expect(page.locator("#told")).to_contain_text("The run completed")
    assert len(day.client.show("o-7724").actions) == 1
    visit(page, "/runs/v-1")
    tab_to(page, "weight", "9007199254740993\n")
    expect(page.locator("#why")).to_contain_text("9007199254740993")


def test_rows_change_in_place_and_new_ones_wait(page: Page, day: Shop) -> None:
    """After one button has retried all runs of a cause."""
    page.get_by_role("button", name="Retry all 3").click()
    page.locator("dialog .first").click()
    expect(page.locator("#run-o-7723")).to_contain_text("It completed")
    shop.order(day.client, "o-7730")
    expect(page.locator("#new")).to_have_text("Show 1 new run")
    expect(page.locator("#run-o-7730")).to_have_count(0)
    page.locator("#new a").click()
    expect(page.locator("#run-o-7730")).to_have_count(1)


def test_the_other_actions(page: Page, day: Shop) -> None:
    """A whole value, a fork, its end, and a schedule."""
    visit(page, "/runs/p-1?at=2")
    tab_to(page, "Order(")
    expect(page.locator("#values json-tree")).to_contain_text("espresso machine")
    tab_to(page, "Fork")
    tab_to(page, "Id of", "p-2\n")
    expect(page.locator("h1")).to_have_text("p-2")
    tab_to(page, "More")
    tab_to(page, "Terminate")
    page.keyboard.type("a copy\n")
    expect(page.locator("#why")).to_contain_text("a copy")
    visit(page, "/schedules")
    tab_to(page, "Run now")
    tab_to(page, "Run now")
    expect(page.get_by_role("img", name="completed")).to_have_count(2)


def test_a_form_starts_a_run_that_support_finds_by_its_tenant(page: Page, day: Shop) -> None:
    """Four clicks lead from the tenant's name to the result of a step. Markup stays text, and numbers stay exact."""
    page.context.grant_permissions(["clipboard-read", "clipboard-write"])
    page.set_viewport_size({"width": 1280, "height": 1000})
    visit(page, "/workflows/checkout")
    page.get_by_role("button", name="Start a run").click()
    cents, labels = 2**62 + 1, {"tenant": "acme", "via": shop.HOSTILE}
    typed = {
        "purchase.customer.name": shop.HOSTILE,
        "purchase.cents": cents,
        "Id of": "m-1",
        "Labels": json.dumps(labels),
    }
    for label, text in typed.items():
        page.get_by_label(label).fill(str(text))
    look(page, "start")
    page.keyboard.press("Enter")
    expect(page.locator("#result")).to_contain_text("<img src=x")
    assert day.client.show("m-1").labels == labels
    page.get_by_role("button", name="state").click()
    expect(page.locator("#queries")).to_contain_text(f"cents: {cents}")
    page.locator("#values summary").click()
    expect(page.locator("#values json-tree")).to_contain_text(f"cents: {cents}")
    look(page, "queries")
    page.get_by_role("link", name=f"via={shop.HOSTILE}").click()
    expect(page.locator("#table tbody tr")).to_have_count(1)

    visit(page, "/")
    page.get_by_role("searchbox").click()
    page.keyboard.type('labels.tenant == "acme"')
    page.get_by_role("button", name="Filter").click()
    expect(page.locator("#table tbody tr")).to_have_count(1)
    look(page, "tenant")
    page.get_by_role("link", name="Events of m-1").click()
    result = page.locator("tr", has_text="market.book").last.locator("[data-label=result]")
    result.locator("summary").click()
    expect(result).to_contain_text(f"what: {json.dumps(shop.HOSTILE)}")
    look(page, "events")
    expect(page.locator("main img")).to_have_count(0)
    result.get_by_label("Copy result").click()
    expect(page.locator("#said")).to_have_text("Copied as JSON.")
    assert (
        json.loads(page.evaluate("navigator.clipboard.readText()")) == day.client.show("m-1").result
    )


def test_a_failure_in_a_saga_is_marked_at_its_step(page: Page, day: Shop) -> None:
    """In the diagram and in the source of the helper."""
    day.client.wait(
        day.client.start("checkout", {"customer": {"name": "n"}, "cents": -1}, id="m-2").id
    )
    page.set_viewport_size({"width": 1280, "height": 1700})
    visit(page, "/runs/m-2")
    look(page, "saga")
    expect(page.locator("#picture .broke")).to_contain_text("book")
    expect(page.locator("#source .cur").last).to_contain_text("Compute(None, book")
    expect(page.locator("#answer")).to_contain_text("Compute(None, book")


TALKING = """
activity talk(text: string) timeout 1m
workflow talking version 1 (text: string) {
  signal go()
  await go
  compute talk(text) retry 2 backoff 2s..2s
}
"""


def test_a_stream_is_shown_as_it_arrives(page: Page, day: Shop) -> None:
    """A new attempt replaces the text of the failed one, and items stay text."""
    day.client.deploy(TALKING)
    run = day.client.start("talking", shop.HOSTILE)
    visit(page, f"/runs/{run.id}")
    expect(page.locator("#stream")).to_be_hidden()
    run.signal("go", {})
    expect(page.locator("#stream dd")).to_have_text("a draft")
    expect(page.locator("#stream dd")).to_have_text(f'{shop.HOSTILE}{{"tokens":{2**62 + 1}}}')
    expect(page.locator("#stream dt")).to_contain_text("attempt 2")
    look(page, "stream")


REFUNDS = """
activity payments.charge(order: string, amount: money, card: string) -> string raises Unavailable idempotent
workflow refunds version 1 () -> list<int> {
  signal refund(cents: int)
  await refund as first
  await refund as second
  return [first.cents, second.cents]
}
workflow payout version 1 () { compute payments.charge("o", 1EUR, "down") }
workflow payer version 1 () { call payout() }
"""


@pytest.fixture
def lenient(browser: Browser, day: Shop) -> Iterator[Page]:
    """A signed-in window whose requests may fail."""
    day.client.deploy(REFUNDS)
    with browser.new_context(base_url=day.nodes.members[0].url) as context:
        sign_in(page := context.new_page(), day.token)
        yield page


def test_a_form_is_not_sent_to_a_later_wait(lenient: Page, day: Shop) -> None:
    """Unless the user selects that."""
    run = day.client.start("refunds")
    visit(lenient, f"/runs/{run.id}")
    lenient.fill(".answer input", "499")
    run.signal("refund", {"cents": 1})
    lenient.keyboard.press("Enter")
    expect(lenient.locator(".answer .wrong")).to_contain_text("Not sent")
    assert not day.client.show(run.id).ended
    lenient.keyboard.type(" \n")
    assert day.client.wait(run.id).result == [1, 499]


def test_a_request_id_has_one_set_of_values(lenient: Page, day: Shop) -> None:
    """A refused value can be corrected, but one that may have arrived can only be repeated."""
    run = day.client.start("refunds")
    visit(lenient, f"/runs/{run.id}")
    ids = []
    lenient.on("request", lambda each: each.post_data and ids.append(each.post_data_json["id"]))

    def send(cents: str, message: str) -> None:
        lenient.fill(".answer input", cents)
        lenient.keyboard.press("Enter")
        expect(lenient.locator("body")).to_contain_text(message)

    send("true", "expected int")
    lenient.route("**/signals/refund", lambda route: route.abort(), times=1)
    send("5000", "The node is not responding")
    send("500", "your earlier request may have arrived")
    send("5000", "Send refund: done")
    refused, lost, repeated = ids
    assert refused != lost == repeated
    run.signal("refund", {"cents": 1})
    assert day.client.wait(run.id).result == [5000, 1]


def test_a_bulk_retry_takes_the_runs_of_its_dialog(lenient: Page, day: Shop) -> None:
    """Not those that fail later, and no child by default."""
    day.down.touch()
    for name, run_id in (("payout", "early"), ("payer", "parent")):
        day.client.wait(day.client.start(name, id=run_id).id)
    lenient.get_by_role("button", name="Retry all 2").click()
    expect(lenient.locator("dialog .chosen")).to_have_text("1 run: early")
    expect(lenient.locator("dialog .children")).to_contain_text("Include 1 run")
    for is_included in (True, False):
        lenient.locator("dialog .children input").set_checked(is_included)
        assert ("--children" in lenient.locator("dialog .cli").inner_text()) == is_included
    day.client.wait(day.client.start("payout", id="late").id)
    day.down.unlink()
    lenient.locator("dialog .first").click()
    expect(lenient.locator("#said")).to_have_text("Done for 1 of 1.")
    views = [day.client.show(each.id) for each in day.client.list(where='workflow == "payout"')]
    assert [each.id for each in views if each.generation] == ["early"]


def test_a_payment_in_doubt_is_not_attempted_with_harmless_ones(page: Page, day: Shop) -> None:
    """It has its own row, and its three verdicts fit on a phone's first screen.

    Without `retry`, a 401 would be in doubt too, since an earlier request of the attempt may have done the work.
    """
    day.down.touch()
    day.client.deploy(
        "activity bank.take(status: int) -> string timeout 5s\n"
        "workflow travel version 1 (status: int) {\n  compute payment = bank.take(status) retry 2\n  log payment\n}"
    )
    for run_id, status in (("t-1", 401), ("t-2", 503), ("t-3", 401)):
        day.client.wait(day.client.start("travel", status, id=run_id).id, or_parked=True)
    day.down.unlink()
    for width, height in ((390, 760), (1280, 1000)):
        page.set_viewport_size({"width": width, "height": height})
        visit(page, "/runs/t-2")
        expect(page.locator("#state")).to_have_text("Held")
        expect(page.locator("#why h2")).to_have_text("Step bank.take is held in doubt")
        expect(page.locator("#why")).to_contain_text(re.compile(r"It has been held for \d+m?s\."))
        look(page, f"run-held-{width}")
        last = page.get_by_role("button", name="It was not done").bounding_box()
        assert last["y"] + last["height"] <= page.locator("#replay").bounding_box()["y"]
        visit(page, "/?status=held")
        expect(page.locator(".needs li").first).to_contain_text("bank.take is held in doubt")
        expect(page.locator("#table tbody tr")).to_have_count(3)
        expect(page.locator("#tabs [aria-current] small")).to_have_text("3")
        look(page, f"runs-held-{width}")
    page.get_by_role("button", name="Attempt again").click()
    expect(page.locator("dialog .chosen")).to_have_text(re.compile("2 runs: t-[13], t-[13]"))
    look(page, "attempt-again")
    page.locator("dialog .first").click()
    expect(page.locator("#said")).to_have_text("Done for 2 of 2.")
    assert [each.id for each in day.client.list(where="held == true")] == ["t-2"]
    day.client.terminate("t-2")
    day.client.resolve("t-2", "payment", "fail")


def test_a_task_looks_like_its_function(page: Page, day: Shop) -> None:
    """With its arguments as the values."""
    day.client.wait(day.client.start("chat.tell", "boom", id="c-1").id, or_parked=True)
    page.set_viewport_size({"width": 1280, "height": 950})
    visit(page, "/runs/c-1")
    expect(page.locator("#values")).to_contain_text("boom")
    expect(page.locator("#source")).to_contain_text("def tell(text: str)")
    expect(page.locator("body")).not_to_contain_text(re.compile("kwargs|partial|def task"))
    look(page, "run-task")
    day.client.terminate("c-1")


def test_the_example_order_is_held_and_attempted_again(browser: Browser, tmp_path: Path) -> None:
    """The gateway rejects the shop's key. `run.png` and `runs.png` are the pictures of the docs."""
    (down := tmp_path / "down").touch()
    environment = {"GATEWAY_DOWN": str(down)}
    with Cluster(tmp_path, app=Path(shop.__file__), environment=environment) as nodes:
        url = nodes.members[0].url
        with Client(url, timeout=120) as client, browser.new_context(base_url=url) as context:
            client.deploy((ROOT / "workflows/order.rwf").read_text(), path="order.rwf")
            for run_id, card in (("o-7712", "4111-1111"), ("o-7713", "declined")):
                shop.order(client, run_id, card)
                client.wait(run_id)
            shop.order(client, "o-7719", "unauthorized", 658)
            client.signal("o-7719", "approved", {"by": "mo", "ok": True}, by="mo")
            for run_id in shop.FAILED[1:]:
                shop.order(client, run_id, "unauthorized")
            for run_id in shop.FAILED:
                client.wait(run_id, or_parked=True)
            shop.order(client, "o-7724", euros=778)
            until(lambda: "approved" in str(client.show("o-7724").waiting_for))

            page = context.new_page()
            page.set_viewport_size({"width": 1280, "height": 1000})
            visit(page, "/runs/o-7719")
            expect(page.locator("#state")).to_have_text("Held")
            look(page, "run")
            page.set_viewport_size({"width": 1280, "height": 760})
            visit(page, "/")
            expect(page.locator("#table tbody tr")).to_have_count(7)
            look(page, "runs")

            down.unlink()
            page.get_by_role("button", name="Attempt again").click()
            page.locator("dialog .first").click()
            expect(page.locator("#said")).to_have_text("Done for 4 of 4.")
            assert [client.wait(each).status for each in shop.FAILED] == ["completed"] * 4


def test_the_new_owner_appears_without_a_reload(page: Page, day: Shop) -> None:
    """The owner gets kill -9; another node serves the page."""
    runs = (day.client.start("vote").status() for _ in range(200))
    run = next(each for each in runs if each.owner != 1)
    visit(page, f"/runs/{run.id}")
    expect(page.locator("#facts")).to_contain_text(f"runs on node {run.owner}")
    page.evaluate("window.stayed = true")
    (member := day.nodes.members[run.owner - 1]).kill()
    began = perf_counter()
    expect(page.locator("#facts")).to_contain_text(f"previously on node {run.owner}")
    print(f"\nthe new owner is on the page {perf_counter() - began:.1f} s after kill -9")
    expect(page.locator("#facts")).to_contain_text(f"runs on node {day.client.show(run.id).owner}")
    expect(page.locator("#health")).to_contain_text("2 of 3")
    assert page.evaluate("window.stayed")
    look(page, "new-owner")
    assert day.client.attention().silent == [run.owner]
    member.start()
    member.wait_ready(day.nodes.client)


MOVE = """async at => {
  const slider = document.querySelector("#at"), began = performance.now();
  slider.value = at;
  slider.dispatchEvent(new Event("input"));
  do await new Promise(requestAnimationFrame); while (document.querySelector("#replay").dataset.shown != at);
  return performance.now() - began;
}"""


@pytest.mark.skipif(not RUNS, reason="RUNS=0")
@pytest.mark.timeout(3_600)
def test_the_table_of_a_long_history(page: Page, day: Shop) -> None:
    """Print how fast it opens, in alternation with one of a tenth of the length."""
    page.goto("about:blank")
    times: dict[int, list[float]] = {1_900: [], 19_000: []}
    for events in times:
        day.client.run("count", events - 2, id=f"e-{events}")
    for events in [*times] * 9:
        started = perf_counter()
        visit(page, f"/runs/e-{events}/events")
        expect(page.locator("#events tbody tr:has(.item)")).to_have_count(50)
        times[events].append(1000 * (perf_counter() - started))
    for events, each in times.items():
        print(f"\ntable of {events:,} events: first {each[0]:.0f} ms, median {median(each):.0f} ms")
    page.get_by_role("link", name="Last").click()
    expect(page.locator("#events tr").last).to_contain_text("18,999")
    look(page, "events-long")


@pytest.mark.skipif(not RUNS, reason="RUNS=0")
@pytest.mark.timeout(3_600)
def test_many_runs_and_a_long_history(page: Page, day: Shop) -> None:
    """Print how fast pages are, and what ten people cost."""
    page.goto("about:blank")
    day.client.run("count", 9_998, id="long")
    load.fill(day.client, RUNS)
    print(
        f"\n{day.client.count()[0].runs:,} runs, and a history of {day.client.show('long').events:,} events"
    )
    for path in ("/", "/", "/runs/long", "/runs/long"):
        began = perf_counter()
        visit(page, path)
        print(f"page {path}: {1000 * (perf_counter() - began):.0f} ms")
    for name, places in (("far", range(9_900, 0, -333)), ("by one event", range(5_000, 5_100))):
        times = [page.evaluate(MOVE, at) for at in places]
        print(f"slider, {name}: median {median(times):.0f} ms, slowest {max(times):.0f} ms")
    look(page, "long")
    page.goto("about:blank")
    load.compare(day.nodes.members[0].url, day.token)
