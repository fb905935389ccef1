"""The code of the guide to agents runs as it is printed, except for its model."""

import runpy

import pytest

from tests.docs.check import ROOT, blocks_of

pytestmark = [pytest.mark.long, pytest.mark.filterwarnings("error:after a crash")]


@pytest.fixture
def load(tmp_path):
    """Return a function that runs the guide's blocks after replacing texts."""

    def load(*changes):
        text = "\n".join(each.text for each in blocks_of(ROOT / "docs/integrate/agents.md"))
        for old, new in (('"openai:gpt-5"', '"test"'), *changes):
            assert old in text
            text = text.replace(old, new)
        (tmp_path / "guide.py").write_text(text)
        return runpy.run_path(str(tmp_path / "guide.py"))

    return load


def test_the_guides_own_tests_pass(load):
    """One crashes an agent, and one approves a call."""
    guide = load()
    guide["test_no_crash_books_twice"]()
    guide["test_an_approved_refund_is_made"]()


def test_its_crash_test_accepts_a_varying_prompt_only_with_by(load):
    """Each prompt is new, as with the time in it."""
    varying = "desk.run(question,", "desk.run(f'{next(ticks)}',"
    ticks = "import asyncio", "import asyncio\nticks = iter(range(1000))"
    load(varying, ticks)["test_no_crash_books_twice"]()
    with pytest.raises(UserWarning, match="stored more parts"):
        load(varying, ticks, ('by="deps"', ""))["test_no_crash_books_twice"]()
