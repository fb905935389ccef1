"""The built playground in Chromium: `make playground-check`."""

import gzip
import re
import time
from base64 import urlsafe_b64encode

import pytest
from playwright.sync_api import expect

from tests.playground.chromium import BUILD, browsing
from tests.playground.test_bridge import BLOCKS

WORKFLOWS = BUILD.parent / "workflows"
HELLO = (WORKFLOWS / "hello.rwf").read_text()
MISSPELT = HELLO.replace("return greeting", "return greting")
SLOW = """workflow slow version 1 () {
  for i in range(0, 5000) { sleep 1s }
}
""" + "".join(f'test "{n}" for slow {{ given () }}\n' for n in range(300))
WIDE, NARROW = {"width": 1440, "height": 900}, {"width": 390, "height": 844}
TIMEOUT_MS = 120_000
expect.set_options(timeout=TIMEOUT_MS)


def link(source):
    """Return the fragment for a source."""
    return "#rwf=" + urlsafe_b64encode(gzip.compress(source.encode())).decode().rstrip("=")


@pytest.fixture(scope="module")
def context():
    """A profile in which no page may raise an error or request another origin."""
    with browsing() as (browser, origin):
        context = browser.new_context(
            base_url=f"{origin}/playground/",
            viewport=WIDE,
            permissions=["clipboard-read", "clipboard-write"],
        )
        context.set_default_timeout(TIMEOUT_MS)
        errors, urls = [], []
        context.on("weberror", lambda each: errors.append(each.error))
        context.on("request", lambda each: urls.append(each.url))
        yield context
        assert errors == []
        assert [url for url in urls if not url.startswith(origin)] == []


@pytest.fixture(scope="module")
def page(context):
    """One page, so that Python starts once."""
    page, started = context.new_page(), time.monotonic()
    page.goto(link(MISSPELT))
    page.wait_for_selector(".cm-lintRange-error")
    print(f"the first diagnostic came after {time.monotonic() - started:.1f} s")
    page.wait_for_selector("body[data-busy=false]")
    return page


def visit(page, fragment):
    """Follow a link, and wait until the debugger has opened its source."""
    page.evaluate(
        "document.getElementById('output').replaceChildren(); history.replaceState(null, '', '#')"
    )
    page.goto(fragment)
    expect(page.locator("#output")).to_contain_text("main.rwf")


def type_source(page, source):
    """Replace the editor's text."""
    page.get_by_label("Workflow source").press("ControlOrMeta+a")
    page.keyboard.insert_text(source)


def command(page, text):
    """Type a command, and return its output."""
    page.fill("#command", text)
    page.press("#command", "Enter")
    page.wait_for_selector("body[data-busy=false]")
    return page.inner_text("#output").rpartition(f"> {text}\n")[2]


def screenshot(page, name):
    """Save a picture of a page that does not scroll sideways."""
    page.screenshot(path=BUILD / "screens" / f"playground-{name}.png", full_page=True)
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")


def test_the_first_example_is_ready_to_step(page):
    """Its screenshot is the one in the guide."""
    visit(page, "#first")
    for _ in range(5):
        page.get_by_role("button", name="Step").click()
        page.wait_for_selector("body[data-busy=false]")
    expect(page.locator("#variables")).to_contain_text("e1")
    screenshot(page, "first")


def test_the_replay_follows_its_test_through_an_edit_of_the_code(page):
    """It has the test's events with the new value, at the same position."""
    visit(page, "#example=patterns/16_saga.rwf")
    for _ in range(5):
        command(page, "step")
    position, line = page.text_content("#position"), page.text_content(".current-line")
    source = (WORKFLOWS / "patterns/16_saga.rwf").read_text()
    type_source(page, source.replace('here = "cash"', 'here = "bank"'))
    expect(page.locator("#output")).to_contain_text("reloaded")
    page.wait_for_selector("body[data-busy=false]")
    assert page.text_content("#position") == position
    assert page.text_content(".current-line") == line
    assert '"bank"' in page.text_content("#history")
    assert "AccountClosed" in command(page, "continue") + command(page, "goto end")


def test_the_debugger_names_its_test_and_marks_only_current_code(page):
    """It stays with a test whose title is edited. A frame is marked too, and so is a statement of an imported file."""
    source = (WORKFLOWS / "patterns/16_saga.rwf").read_text()
    visit(page, "#example=patterns/16_saga.rwf")
    expect(page.locator("#diagram .frame.saga.current")).to_have_count(1)
    command(page, 'open "the run may take it back itself"')
    type_source(page, source := source.replace("back itself", "back alone"))
    expect(page.locator("#subject")).to_have_text("Test: the run may take it back alone")
    type_source(page, f"oops\n{source}")
    expect(page.locator("#verdict")).to_contain_text("error")
    command(page, "step")
    expect(page.locator("#subject")).to_contain_text("Earlier code")
    assert page.locator(".current-line, #diagram .current").count() == 0
    visit(page, link(BLOCKS))
    for _ in range(30):
        output = command(page, "step")
        assert page.locator("#diagram .current").count(), output
        if "hello.rwf:" in output:
            break
    expect(page.locator("#diagram")).to_contain_text("The debugger is in hello.rwf")
    expect(page.locator("#diagram .current")).to_have_count(1)
    command(page, "reverse-step")
    expect(page.locator("#diagram")).to_contain_text("workflow blocks")


def test_the_editor_closes_a_block_and_an_undo_brings_back_the_code(page):
    """The undo follows the choice of an example, while that list has the focus."""
    visit(page, "#example=hello.rwf")
    type_source(page, 'workflow w version 1 () {\n  saga {\n    log "{{" # {')
    page.keyboard.type("\n}\n}")
    typed = ["workflow w version 1 () {", "  saga {", '    log "{{" # {', "  }", "}"]
    expect(page.locator(".cm-line")).to_have_text(typed)
    assert page.locator(".cm-line").all_text_contents() == typed
    page.focus("#examples")
    page.select_option("#examples", "trip.rwf")
    expect(page.locator("#score")).to_have_text("4 passed")
    page.keyboard.press("ControlOrMeta+z")
    expect(page.locator(".cm-line")).to_have_text(typed)
    expect(page.locator("#diagram")).to_contain_text("workflow w")
    reference = page.get_by_role("link", name="Language reference").get_attribute("href")
    assert "saga" in page.request.get(reference).text()


def test_a_test_is_replayed_forwards_and_backwards(page):
    """The line, the diagram, the variables and the history follow."""
    visit(page, "#example=trip.rwf")
    expect(page.locator("#score")).to_have_text("4 passed")
    line = page.locator(".current-line")
    expect(line).to_contain_text("checkpoint stage")
    page.get_by_role("button", name="Step").click()
    expect(line).to_contain_text("saga")
    page.get_by_role("button", name="Back").click()
    expect(line).to_contain_text("checkpoint stage")
    command(page, "goto :31")
    expect(page.locator("#diagram .current")).to_contain_text("hotel.book")
    expect(page.locator("#variables")).to_contain_text("BER")
    screenshot(page, "wide")
    page.set_viewport_size(NARROW)
    command(page, "step")
    screenshot(page, "narrow")
    page.check("#fit")
    assert page.locator("#diagram").evaluate("view => view.scrollWidth === view.clientWidth")
    page.uncheck("#fit")
    page.set_viewport_size(WIDE)
    page.get_by_role("button", name="Tests").click()
    page.get_by_role("button", name="Debug").last.click()
    expect(line).to_contain_text("fail OverBudget")
    page.get_by_role("button", name="History").click()
    page.emulate_media(color_scheme="dark")
    screenshot(page, "dark")
    page.emulate_media(color_scheme="light")
    page.locator("#history button").nth(3).click()
    expect(page.locator("#position")).to_contain_text(re.compile("^3 of"))
    page.locator("#timeline").press("End")
    expect(page.locator("#output")).to_contain_text("the end")


def test_an_edit_runs_the_tests_again(page):
    """A failure shows the line and the value."""
    visit(page, "#example=trip.rwf")
    type_source(page, (WORKFLOWS / "trip.rwf").read_text().replace("== 90.00", "== 91.00"))
    expect(page.locator("#score")).to_have_text("1 failed")
    page.get_by_role("button", name="Tests").click()
    expect(page.locator(".test pre")).to_contain_text("90.00")
    expect(page.locator("#output")).to_contain_text("reloaded")
    screenshot(page, "tests")
    page.get_by_role("button", name="Diagram").click()


def test_a_draft_is_fixed_and_run_by_hand(page):
    """The diagnostic is at its word, also after characters that JavaScript counts twice."""
    page.select_option("#examples", "hello.rwf")
    expect(page.locator("#output")).to_contain_text("hello(")
    type_source(page, f"# 🧳🧳\n{MISSPELT}")
    expect(page.locator(".cm-lintRange-error")).to_have_text("greting")
    expect(page.locator("#problems")).to_contain_text("line 9: error[RWF0201]")
    expect(page.locator(".t-keyword.t-async").first).to_have_text("compute")
    screenshot(page, "diagnostic")
    page.click("#problems button")
    page.keyboard.insert_text("greeting")
    expect(page.locator("#verdict")).to_have_text("no problems")
    assert "the run waits" in command(page, 'new hello(name: "a")')
    assert 'completed "hi"' in command(page, 'answer result = "hi"')
    for move in ("goto 0", "step", "reverse-step"):
        assert command(page, move).startswith("> main.rwf")
    page.press("#command", "ArrowUp")
    expect(page.locator("#command")).to_have_value("reverse-step")
    command(page, 'record-test "greets" main.rwf')
    expect(page.locator("#score")).to_have_text("1 passed")


def test_a_held_step_is_resolved_and_recorded(page):
    """The test that this adds has the verdict, in the colours of keywords."""
    source = "activity pay() -> int timeout 5s\nworkflow w version 1 () {\n  compute pay()\n}\n"
    visit(page, link(source))
    command(page, "new w()")
    assert "is held" in command(page, "answer fails Timeout")
    assert "completed" in command(page, "resolve returns 7")
    command(page, 'record-test "paid" main.rwf')
    expect(page.locator("#score")).to_have_text("1 passed")
    expect(page.locator(".t-keyword", has_text="resolve")).to_have_count(1)


def test_every_command_responds(page):
    """None fails for a module that the page lacks. Those that need a cluster say so."""
    visit(page, "#example=trip.rwf")
    groups = command(page, "help").partition("`")[0]
    names = re.sub(r"(?m)^\w+", "", groups).split()
    assert len(names) > 50
    for text in (*names, "open main.rwf", "export a.rhx", "open a.rhx", "quit"):
        command(page, text)
        assert not page.text_content("#alert"), text
    assert "not available under Pyodide" in command(page, "runs")


def test_the_tests_of_every_example_pass(page):
    """Also of those that import another."""
    for file in sorted(WORKFLOWS.rglob("*.rwf")):
        visit(page, f"#example={file.relative_to(WORKFLOWS)}")
        count = len(re.findall(r"(?m)^test ", file.read_text()))
        assert page.text_content("#score") == (f"{count} passed" if count else ""), file


def test_a_link_holds_the_source_as_text(page):
    """Markup stays text in the editor, the diagram, the tests and the debugger, and Python is not run."""
    markup = "</text></svg><b id=x>é"
    source = f"""workflow w version 1 () -> string {{
  checkpoint c = "{markup}"
  return c
}}
test "{markup}" for w {{ given () expect result == "" }}"""
    type_source(page, source)
    page.click("#share")
    expect(page.locator("#share")).to_have_text("Copied")
    copied = page.evaluate("navigator.clipboard.readText()")
    visit(page, "#example=hello.rwf")
    visit(page, copied)
    command(page, "continue")
    assert page.locator(".cm-line").all_text_contents() == source.splitlines()
    for view in ("diagram", "tests", "history", "output", "variables"):
        expect(page.locator(f"#{view}")).to_contain_text(markup)
    assert page.locator("#x").count() == 0
    page.goto(link("import js\njs.close()") + "&name=main.py")
    expect(page.locator("#problems")).to_contain_text("error[RWF")


def test_a_bad_link_says_so(page):
    """It is cut short, too large, or no link of this page."""
    for fragment in (link(HELLO)[:-8], link(" " * 2_000_000), "#rwf=%", "#example=constructor"):
        visit(page, fragment)
        expect(page.locator("#alert")).to_contain_text("This link")


def test_a_long_computation_is_stopped(page):
    """The source stays, and the next edit works."""
    page.goto(link(SLOW))
    expect(page.locator("#diagram")).to_contain_text("workflow slow")
    assert page.text_content("#verdict") != "1 error"
    page.click("#stop")
    expect(page.locator("#output")).to_contain_text("stopped")
    expect(page.locator("#editor")).to_contain_text("workflow slow")
    page.get_by_role("button", name="Run the tests").click()
    expect(page.locator("#tests")).to_contain_text("are running")
    page.click("#stop")
    type_source(page, MISSPELT)
    expect(page.locator(".cm-lintRange-error")).to_have_text("greting")


def test_the_replay_follows_an_edit_of_a_test(page):
    """At the same statement."""
    source = (
        'workflow w version 1 (n: int) -> int {\n  return n\n}\ntest "t" for w { given (n: 41) }\n'
    )
    visit(page, link(source))
    expect(page.locator("#variables")).to_contain_text("41")
    type_source(page, source.replace("41", "42"))
    expect(page.locator("#variables")).to_contain_text("42")
    with page.expect_download() as download:
        command(page, "export w.rhx")
    assert download.value.path().stat().st_size


def test_a_mistake_during_a_long_computation_is_shown_after_a_stop(page):
    """Once it is mended, a command after another stop runs no test."""
    page.goto(link(SLOW))
    expect(page.locator("#tests")).to_contain_text("are running")
    type_source(page, SLOW.replace("sleep 1s", "sleep soon"))
    page.click("#stop")
    expect(page.locator("#verdict")).to_have_text("1 error")
    type_source(page, SLOW)
    expect(page.locator("#tests")).to_contain_text("are running")
    page.click("#stop")
    assert "no run yet" in command(page, "step")


def test_loading_shows_progress_and_a_failed_download(context):
    """The first example has its colours and its diagram meanwhile."""
    held = []
    with context.new_page() as page:
        page.route("**/*.wasm", lambda route: held.append(route))
        with page.expect_request("**/*.wasm"):
            page.goto("")
        expect(page.locator("#status")).to_have_text(re.compile(r"Loading Python: [1-9]\d %"))
        expect(page.locator("#diagram")).to_contain_text("patterns.saga")
        screenshot(page, "loading")
        expect(page.locator("#verdict")).to_have_text("no problems")
        type_source(page, MISSPELT)
        expect(page.locator("#verdict")).to_have_text("")
        held[0].fulfill(status=404)
        expect(page.locator("#alert")).to_contain_text("HTTP 404")
