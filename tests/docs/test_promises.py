"""Every sentence of guarantees.md names its tests in `promises.toml`, and has the figures of the source."""

import re
import tomllib
from datetime import timedelta
from pathlib import Path

from raftoral.codec import VALUE_DEPTH_MAX
from raftoral.owner.decisions import OWNERS_MAX
from raftoral.replay.history import HISTORY_EVENTS_MAX, LARGE_HISTORY_BYTES_MAX
from raftoral.runtime.base.backpressure import WAITING_MAX
from raftoral.runtime.base.stop_wait import StopWait
from raftoral.runtime.config import GROUPS, NodeConfig
from raftoral.values.limits import LARGE_BYTES_MAX

TESTS = Path(__file__).parents[1]
INDEX = tomllib.loads((TESTS / "docs/promises.toml").read_text(encoding="utf-8"))


def sentences_of(page):
    """Return the sentences of a page's bullets, without markup."""
    text = re.sub(r"\]\(.*?\)|[\[*`]", "", (TESTS.parent / page).read_text(encoding="utf-8"))
    bullets = re.findall(r"^- (.*(?:\n  .*)*)", text, re.MULTILINE)
    return [
        sentence
        for bullet in bullets
        for sentence in re.split(r"(?<=\.) (?=[A-Z]|raftoral )", " ".join(bullet.split()))
    ]


def test_every_sentence_has_an_entry_and_every_entry_a_sentence():
    """So a new promise needs a test."""
    sentences, starts = sentences_of("docs/reference/guarantees.md"), tuple(INDEX["promises"])
    assert [each for each in sentences if not each.startswith(starts)] == []
    assert [key for key in starts if sum(each.startswith(key) for each in sentences) != 1] == []


def test_every_named_test_exists():
    """A test that is renamed or removed must be replaced in the index."""
    for key, tests in (INDEX["promises"] | INDEX["readme"]).items():
        assert tests, key
        for test in tests if isinstance(tests, list) else ():
            file, name = test.split("::")
            assert f"def {name}(" in (TESTS / file).read_text(encoding="utf-8"), test


def test_the_figures_are_those_of_the_source():
    """Tests of the behaviour mostly use smaller limits. The page links to the reference for sizes."""
    config, page = NodeConfig(), " ".join(sentences_of("docs/reference/guarantees.md"))
    value = f"at most {LARGE_BYTES_MAX // 2**20} MiB"
    history_size = f"{LARGE_HISTORY_BYTES_MAX // 2**20} MiB"
    history = f"a history {HISTORY_EVENTS_MAX:,} events or {history_size}"
    takeover_s = config.takeover_after.total_seconds()
    for words in (
        f"kept for {config.retention.days} days after the end",
        f"its id is reserved for {config.id_retention.days} days",
        f"does not respond for up to {takeover_s:g} s",
        f"wait {takeover_s:g} s",
        f"off after {StopWait.of(config).grace_s:g} s",
        f"starts with {GROUPS} groups",
    ):
        assert words in page
    assert (OWNERS_MAX, config.leave_grace) == (5, timedelta(hours=1))
    assert "five lost owners" in page
    assert "cuts them off after an hour" in page
    assert f"{value}, and {history}" in " ".join(sentences_of("README.md"))
    for name, words in (
        ("values", f"{value}, {VALUE_DEPTH_MAX} levels"),
        ("generations", f"{HISTORY_EVENTS_MAX:,} events and {history_size}"),
        ("cluster", f"With {WAITING_MAX:,} requests"),
    ):
        text = (TESTS.parent / f"docs/reference/{name}.md").read_text(encoding="utf-8")
        assert words in " ".join(text.split())
