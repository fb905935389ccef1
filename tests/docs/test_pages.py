"""What can be checked of the documents without running them; `make docs-check` does that."""

from __future__ import annotations

import re
from functools import cache
from typing import TYPE_CHECKING

import pytest

from tests.docs.check import PAGES, ROOT, Block, blocks_of, run_page
from tests.docs.site import all_commands

if TYPE_CHECKING:
    from pathlib import Path


@pytest.mark.long
def test_every_command_and_option_exists() -> None:
    """Also in the blocks that are not run."""
    known = {
        words: {o for p in command.params for o in p.opts} for words, command in all_commands()
    }
    lines = [each[0] for page in PAGES for block in blocks_of(page) for each in block.commands()]
    lines = [line.partition(" #")[0] for line in lines if line.startswith("raftoral ")]
    assert len(lines) > 50
    for line in lines:
        words = max((each for each in known if f"{line} ".startswith(f"{each} ")), key=len)
        assert {*re.findall(r" (--[\w-]+)", line)} <= known[words], line


def test_every_link_leads_somewhere_and_every_page_is_in_the_site() -> None:
    """Relative links are files of the repository."""
    for page in PAGES:
        assert f'"{page.relative_to(ROOT)}"' in (ROOT / "docs/zensical.toml").read_text()
        for target in re.findall(r"\]\((?!http)([\w./-]+)[#)]", page.read_text()):
            assert (page.parent / target).exists(), (page, target)


def test_every_anchor_is_a_heading() -> None:
    """A section that moves takes its links along."""

    @cache
    def anchors(page: Path) -> set[str]:
        headings = re.findall(r"(?m)^#+ (.*)", page.read_text().lower())
        return {re.sub(r"[^\w -]", "", each).replace(" ", "-") for each in headings}

    broken = [
        f"{page.relative_to(ROOT)}: {target}#{anchor}"
        for pattern in ("*.md", "*/README.md", "docs/*.md", "docs/*/*.md", "grammar/codes/*.md")
        for page in ROOT.glob(pattern)
        for target, anchor in re.findall(r"\]\(([\w./-]*)#([\w-]+)\)", page.read_text())
        if anchor not in anchors((page.parent / (target or page.name)).resolve())
    ]
    assert not broken, "\n".join(broken)


@pytest.mark.parametrize(
    ("language", "text"),
    [
        ("console", "$ false"),
        ("console", "$ true # exits with 1"),
        ("console", "$ echo a\nb"),
        ("python", "1/0"),
        ("yaml", ""),
    ],
)
def test_a_wrong_block_fails_the_check(language: str, text: str, tmp_path: Path) -> None:
    """A failure, other output, or code that nothing runs."""
    with pytest.raises(AssertionError):
        run_page([Block("", language, "", text)], tmp_path)
