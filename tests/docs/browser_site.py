"""The built site in real Chromium: `make docs-browser`."""

import threading
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

import pytest
from playwright.sync_api import expect

from tests.console.browser import browser, pytestmark  # noqa: F401
from tests.docs.check import ROOT


@pytest.fixture(scope="module")
def site():
    """Serve the site below a path, as a project's pages are, and return its URL."""
    handler = partial(SimpleHTTPRequestHandler, directory=ROOT / "build")
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}/site/"
        server.shutdown()


@pytest.fixture
def page(browser):  # noqa: F811
    """Return a page, whose scripts may raise no error."""
    errors, opened = [], browser.new_page()
    opened.on("pageerror", errors.append)
    yield opened
    opened.close()
    assert not errors


@pytest.mark.parametrize(
    ("query", "address"),
    [
        ("signal ordering", "docs/reference/messages.html#signals"),  # another form of a word
        ("dependency injection xylophone", "docs/write/python.html#dependency-injection"),
        ("run a task every hour", "docs/write/schedules.html"),
        ("nightly job", "docs/write/schedules.html"),
        ("quickstart", "docs/tutorial/tutorial.html"),  # only in keywords.js
        ("start_run", "docs/api/nodes.html#raftoral.Node.start_run"),
        ("<b>cancel</b> vs termin*", "docs/write/runs.html#cancel-vs-terminate"),
    ],
)
def test_the_first_result(page, site, query, address):
    """The keyboard opens it."""
    page.goto(f"{site}docs/faq.html")
    page.keyboard.press("Control+k")
    page.get_by_role("combobox").fill(query)
    expect(page.get_by_role("option").first).to_have_attribute("href", site + address)
    page.keyboard.press("Enter")
    page.wait_for_url(site + address)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("determinism.html#what-is-not-checked", "workflows.html#what-is-not-checked"),
        ("test-tools.html#crashes-and-nondeterminism", "testing.html#test-crash-recovery-and-determinism"),
        ("retry.html#idempotency-keys", "retry.html#idempotency-keys-after-a-retry"),
    ],
)  # fmt: skip
def test_an_earlier_address_leads_to_its_section(page, site, old, new):
    """Its page has moved, its heading has changed, or both."""
    page.goto(f"{site}docs/reference/{old}")
    page.wait_for_url(f"{site}docs/reference/{new}")


def test_a_console_block_is_copied_without_prompts_and_output(page, site):
    """So it can be pasted into a shell."""
    page.context.grant_permissions(["clipboard-read", "clipboard-write"])
    page.goto(f"{site}docs/tutorial/tutorial.html")
    block = page.locator(".language-console", has_text="pytest -q").first
    block.get_by_role("button").click()
    copied = page.evaluate("navigator.clipboard.readText()")
    assert "pytest -q" in copied.splitlines()
    assert "passed" not in copied


def test_an_enter_before_the_index_has_loaded_opens_the_first_result(page, site):
    """The index is held back until then."""
    held = []
    page.route("**/search.json", lambda route: held.append(route))
    page.goto(f"{site}docs/faq.html")
    with page.expect_request("**/search.json"):
        page.keyboard.press("Control+k")
    page.keyboard.type("nightly job\n")
    held[0].continue_()
    page.wait_for_url(f"{site}docs/write/schedules.html")


def test_code_in_a_table_has_no_backslash_before_a_pipe(page, site):
    """The Markdown has one, for GitHub."""
    page.goto(f"{site}docs/reference/values.html")
    expect(page.locator("td code", has_text="Puppy")).to_contain_text(["Dog | Puppy"])
