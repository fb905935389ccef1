"""The chat example in Chromium, on three nodes, while the owner is killed."""

import shutil
from collections import Counter

import pytest
from playwright.sync_api import expect, sync_playwright

from tests.chat.site import Site, mock_model
from tests.waiting import until, until_async

CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser")
pytestmark = [
    pytest.mark.long,
    pytest.mark.processes,
    pytest.mark.skipif(not CHROMIUM, reason="there is no Chromium: apt-get install chromium"),
]

LOOKING = "I will look that up.\n"


def words(question, attempt):
    """Return what the model says. It differs in each attempt."""
    return [f" <b>{question}</b>{attempt}é😀{n}" + "\n\n" * (n == 3) for n in range(20)]


def shows(page, kind, text):
    """Wait until the last paragraph is of that kind, and has exactly that text."""
    last = page.locator(f"main p.{kind}:last-child")
    expect(last).to_have_js_property("textContent", text, timeout=60_000)


@pytest.mark.release
def test_the_page_ends_with_the_exact_text_after_the_owner_is_killed(tmp_path):
    """First the page is connected to another node, and then to the owner itself."""
    attempts, may_end = Counter(), set()

    async def write(question, _found):
        attempts[question] += 1
        for word in words(question, attempts[question]):
            yield word
        await until_async(lambda: question in may_end, 300)
        yield "."

    def said(question, attempt):
        return "".join(words(question, attempt))

    with (
        mock_model(write) as (model_url, requests),
        Site(tmp_path, 3, model_url) as site,
        sync_playwright() as driver,
    ):
        site.start(0, 1, 2)
        browser = driver.chromium.launch(executable_path=CHROMIUM, args=["--disable-gpu"])
        page, errors = browser.new_page(), []
        page.on("pageerror", errors.append)
        page.goto(site.urls[0])
        transcript = []
        for question, is_on_owner in (("first", False), ("second", True)):
            page.get_by_label("Question").fill(question)
            page.get_by_role("button").click()
            shows(page, "draft", LOOKING + said(question, 1))
            chat = page.url.partition("#")[2]
            owner = site.owner_of(f"chat-{chat}")
            page.goto(f"{site.urls[owner if is_on_owner else (owner + 1) % 3]}/#{chat}")
            shows(page, "draft", LOOKING + said(question, 1))
            site.kill(owner)
            until(lambda asked=question: attempts[asked] == 2)
            site.start(owner)
            # The response is still open, so this text comes from the stream alone.
            shows(page, "draft", LOOKING + said(question, 2))
            may_end.add(question)
            shows(page, "response", said(question, 2) + ".")
            transcript += [question, said(question, 2) + "."]
            assert page.locator("main p").all_text_contents() == transcript
        page.reload()
        shows(page, "response", transcript[-1])
        assert page.locator("main p").all_text_contents() == transcript
    # In each turn, only the request that was in flight is repeated.
    assert [each[-1]["role"] for each in requests] == ["user", "tool", "tool"] * 2
    assert errors == []
