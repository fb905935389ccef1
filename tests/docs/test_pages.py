"""What can be checked of the documents without running them; `make docs-check` does that."""

from __future__ import annotations

import os
import re
import subprocess
import tomllib
from collections import Counter
from typing import TYPE_CHECKING

import pytest

from tests.docs import api_pages, generated, moved
from tests.docs.check import PAGES, ROOT, Block, blocks_of, first_week, run_page
from tests.docs.site import all_commands
from tests.runtime.cluster.releases import LAST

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
        assert page.read_text().startswith("# "), f"{page} has no title"
        assert f'"{page.relative_to(ROOT)}"' in (ROOT / "docs/zensical.toml").read_text()
        for target in re.findall(r"\]\((?!http)([\w./-]+)[#)]", page.read_text()):
            assert (page.parent / target).exists(), (page, target)


def test_the_menu_has_the_first_week_in_its_order() -> None:
    """So each page's "Next" leads to the next one."""
    nav = tomllib.loads((ROOT / "docs/zensical.toml").read_text())["project"]["nav"]
    assert {"The first week": [str(page.relative_to(ROOT)) for page in first_week()[1:]]} in nav


def test_the_api_names_each_guide_by_its_heading() -> None:
    """A link's text is the heading that it leads to."""
    for page in (ROOT / api_pages.FOLDER).glob("*.md"):
        links = re.findall(r"Guide: \[(.*)\]\(([^#)]+)#?(.*)\)", page.read_text())
        for text, target, anchor in links:
            title = (page.parent / target).read_text().partition("\n")[0]
            assert moved.anchors(f"# {text}") == ({anchor} if anchor else moved.anchors(title))


def test_every_anchor_is_a_heading() -> None:
    """A section that moves takes its links along."""
    broken = [
        f"{page.relative_to(ROOT)}: {target}#{anchor}"
        for pattern in ("*.md", "*/README.md", "docs/*.md", "docs/*/*.md", "grammar/codes/*.md")
        for page in ROOT.glob(pattern)
        for target, anchor in re.findall(r"\]\(([\w./-]*)#([\w-]+)\)", page.read_text())
        if anchor not in moved.anchors((page.parent / (target or page.name)).read_text())
    ]
    assert not broken, "\n".join(broken)


def test_the_keywords_of_the_search_belong_to_sections() -> None:
    """The search would silently ignore those of a heading that has changed."""
    listed = re.findall(r'"docs/(\S+)":', (ROOT / "tests/docs/theme/keywords.js").read_text())
    assert listed
    assert [each for each in listed if not moved.exists(each.replace(".html", ".md"))] == []


@pytest.mark.long
def test_every_address_of_the_last_release_still_leads_somewhere() -> None:
    """Each of its pages and headings exists, or docs/moved.toml has its new place."""
    files = subprocess.run(
        ["git", "ls-tree", "-r", "--name-only", LAST], cwd=ROOT, capture_output=True, text=True
    )
    if files.returncode:
        pytest.skip("this clone lacks the full history")
    known, lost = moved.moves(), []
    for name in re.findall(
        r"(?m)^(?:docs/.*|(?:grammar/|repl/|deploy/|workflows/)?README)\.md$", files.stdout
    ):
        text = subprocess.check_output(["git", "show", f"{LAST}:{name}"], cwd=ROOT, text=True)
        page = os.path.relpath(ROOT / name, moved.DOCS)
        sections = moved.anchors(
            text.partition("\n")[2]
        )  # The title's anchor leads to the page's top anyway.
        for address in (page, *(f"{page}#{each}" for each in sections)):
            if not moved.exists(moved.destination(address, known)):
                lost.append(address)
    assert not lost, "\n".join(lost)


def test_only_addresses_that_are_gone_are_redirected() -> None:
    """And each redirect arrives."""
    known = moved.moves()
    assert [old for old in known if moved.exists(old)] == []
    assert [new for new in known.values() if not moved.exists(new)] == []


@pytest.mark.parametrize("page", generated.PAGES)
def test_a_generated_page_is_up_to_date(page: str, rewrite: bool) -> None:
    """`make rewrite` writes it."""
    if rewrite:
        (ROOT / page).write_text(generated.text_of(page))
    assert (ROOT / page).read_text() == generated.text_of(page)


@pytest.mark.long
def test_the_most_used_names_have_an_example() -> None:
    """Usage is counted in the guides' blocks and in the patterns."""
    guides = (page for page in PAGES if page.parent.name not in ("api", "reference"))
    texts = [
        block.text for page in guides for block in blocks_of(page) if block.language == "python"
    ]
    texts += [file.read_text() for file in sorted(ROOT.glob("workflows/**/*.py"))]
    examples = {each.name: each.example for each in api_pages.entries()}
    imports = (re.findall(r"from raftoral\S* import (\([^)]*|.*)", text) for text in texts)
    used = Counter(
        name for each in imports for name in re.findall(r"\w+", " ".join(each)) if name in examples
    )
    assert [name for name, _ in used.most_common(30) if "```python" not in examples[name]] == []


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
