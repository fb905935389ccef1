"""What the site needs beyond the theme: the targets of links, the commands to copy, and a check of the built pages."""

from __future__ import annotations

import html
import re
import shutil
from typing import TYPE_CHECKING
from urllib.parse import unquote, urlsplit

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

_LINK = re.compile(r"\]\(([^)\s]+)\)")
_ADDRESS = re.compile(r'<(?:a|img)\s[^>]*?(?:href|src)="([^"]*)"')
_CODE = re.compile(r"<(code|script)\b.*?</\1>", re.DOTALL)
_CELL = re.compile(r"<(t[dh])\b.*?</\1>", re.DOTALL)
_CONSOLE = re.compile(
    r'(<div class="language-console highlight")(>.*?<code>(.*?)</code>)', re.DOTALL
)


def _targets(pattern: re.Pattern[str], page: Path) -> Iterator[Path]:
    """Yield the local files and folders that a page refers to."""
    for address in map(urlsplit, pattern.findall(page.read_text())):
        if address.path and not address.scheme and not address.path.startswith("/"):
            yield (page.parent / unquote(html.unescape(address.path))).resolve()


def add_link_targets(root: Path, source: Path) -> None:
    """Copy the source files that pages link to, and give each linked folder a list of its files."""
    for target in {each for page in source.rglob("*.md") for each in _targets(_LINK, page)}:
        if not target.is_relative_to(source):
            continue
        original = root / target.relative_to(source)
        if not target.exists() and original.is_file():
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(original, target)
        if target.is_dir() and not (index := target / "README.md").exists():
            names = sorted(each.name for each in target.iterdir() if each.is_file())
            head = f"---\nsearch:\n  exclude: true\n---\n\n# {target.relative_to(source)}\n\n"
            index.write_text(head + "".join(f"- [{name}]({name})\n" for name in names))


def copy_only_commands(site: Path) -> None:
    """Let the button of a console block copy its commands, without their prompts and output."""

    def with_commands(block: re.Match[str]) -> str:
        text = html.unescape(re.sub("<[^>]*>", "", block[3]))
        commands = "\n".join(re.findall(r"(?m)^\$ ((?:.*\\\n)*.*)", text))
        return f'{block[1]} data-copy="{html.escape(commands)}"{block[2]}' if commands else block[0]

    for page in site.rglob("*.html"):
        page.write_text(_CONSOLE.sub(with_commands, page.read_text()))


def unescape_pipes(site: Path) -> None:
    """Remove the backslash before a pipe in a table's code. GitHub needs it there, and the site's Markdown keeps it."""

    def in_cell(cell: re.Match[str]) -> str:
        return _CODE.sub(lambda code: code[0].replace("\\|", "|"), cell[0])

    for page in site.rglob("*.html"):
        page.write_text(_CELL.sub(in_cell, page.read_text()))


def faults(site: Path) -> Iterator[str]:
    """Yield each fence that has become prose, and each link that leads nowhere."""
    for page in sorted(site.rglob("*.html")):
        name, text = page.relative_to(site), page.read_text()
        # The theme shows a fence that it does not know as inline code of several lines.
        if "```" in _CODE.sub("", text) or re.search(r"<p><code>[^<]*\n[^<]*\n", text):
            yield f"{name} has a fence that is not shown as a code block"
        for target in sorted({*_targets(_ADDRESS, page)}):
            if not (target / "index.html" if target.is_dir() else target).exists():
                yield f"{name} links to {target}, which does not exist"
