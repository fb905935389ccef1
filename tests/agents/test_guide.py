"""The code of the guide to agents runs as it is printed, except for its model."""

import asyncio
import re
import runpy
from pathlib import Path

import openai
import pytest

from raftoral.replay.activity.agent_parts import name_in_key
from tests.agents.playing import attempt_with
from tests.docs.check import ROOT, blocks_of

pytestmark = [pytest.mark.long, pytest.mark.filterwarnings("error:after a crash")]


@pytest.fixture
def load(tmp_path):
    """Return a function that runs the guide's blocks after replacing texts."""

    def load(*changes):
        pages = (ROOT / f"docs/integrate/{name}.md" for name in ("agents", "agent-approvals"))
        text = "\n".join(each.text for page in pages for each in blocks_of(page))
        for old, new in (('"openai:gpt-5.5"', '"test"'), *changes):
            assert old in text
            text = text.replace(old, new)
        (tmp_path / "guide.py").write_text(text)
        return runpy.run_path(str(tmp_path / "guide.py"))

    return load


def test_the_guides_own_tests_pass(load):
    """One crashes an agent, and the others decide its calls."""
    tests = [each for name, each in load().items() if name.startswith("test_")]
    assert len(tests) == 4
    for test in tests:
        test()


def test_its_sub_agent_pays_under_its_own_key(load, capsys):
    """The key is that of the sub-agent's call."""
    guide, parts = load(), {}
    with attempt_with(parts):
        asyncio.run(guide["front"].run("Credit me", deps=7))
    (call,) = (each for each in parts if re.search(r"/credit-[^/]+$", each))
    assert name_in_key(call) in capsys.readouterr().out


def test_its_crash_test_accepts_a_varying_prompt(load):
    """Each prompt is new, as with the time in it."""
    varying = "desk.run(question,", "desk.run(f'{next(ticks)}',"
    ticks = "import asyncio", "import asyncio\nticks = iter(range(1000))"
    load(varying, ticks)["test_no_crash_repeats_a_finished_tool"]()


@pytest.mark.release
def test_the_guides_name_a_model_without_a_shutdown_date():
    """OpenAI's SDK lists its models, and after that list those that are deprecated."""
    source = Path(openai.__file__).with_name("types").joinpath("shared/chat_model.py").read_text()
    listed, _, deprecated = source.partition("Deprecated values")
    pages = [*ROOT.glob("docs/**/*.md"), *ROOT.glob("workflows/*.py")]
    names = {name for each in pages for name in re.findall(r'(gpt-[\w.-]+)"', each.read_text())}
    assert names
    assert [each for each in names if f'"{each}"' not in listed or f'"{each}"' in deprecated] == []
