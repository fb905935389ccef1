"""Loads the page that explains each diagnostic code, with a wrong and a corrected example.

The pages are `grammar/codes/*.md`. Tests check that each wrong example triggers its code, that each corrected
example compiles cleanly, and that every code has a page.
"""

from __future__ import annotations

import functools
import re
from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftoral.system.assets import asset

if TYPE_CHECKING:
    from collections.abc import Mapping

_TITLE = re.compile(r"# (RWF\d{4}): (.+)")
_FENCE = re.compile(r'^```(\w+)(?: title="(\S+)")?\n(.*?)^```$', re.MULTILINE | re.DOTALL)


@dataclass(frozen=True, slots=True)
class Example:
    """An example program. ``files`` holds its imports and its Python application, if any, by path."""

    text: str
    files: Mapping[str, str]


@dataclass(frozen=True, slots=True)
class Page:
    """The page of one code. ``text`` is the complete Markdown."""

    code: str
    title: str
    why: str
    text: str
    examples: tuple[Example, Example]

    @property
    def wrong(self) -> str:
        """The example that triggers the code. Empty if it is too large to print."""
        return self.examples[0].text

    @property
    def right(self) -> str:
        """The corrected example."""
        return self.examples[1].text


@functools.cache
def pages() -> Mapping[str, Page]:
    """Return the pages of all compiler codes, sorted by code."""
    files = sorted((asset("grammar") / "codes").glob("RWF*.md"))
    parsed = [_parse_page(path.read_text(encoding="utf-8")) for path in files]
    return {page.code: page for page in parsed}


def _parse_page(text: str) -> Page:
    """Parse a page: ``# RWF0001: title``, the explanation, and the sections ``## Wrong`` and ``## Right``."""
    head, wrong = text.split("\n## Wrong\n", 1)
    wrong, right = wrong.split("\n## Right\n", 1)
    title = _TITLE.match(head)
    assert title is not None
    why = " ".join(head[title.end() :].split())
    code, summary = title.groups()
    return Page(code, summary, why, text, (_parse_example(wrong), _parse_example(right)))


def _parse_example(text: str) -> Example:
    """Collect a section's code blocks. One with ``title="shop.rwf"`` is a further file; the other is the program."""
    program, files = "", {}
    for _, name, body in _FENCE.findall(text):
        if name:
            files[name] = body
        else:
            program = body
    return Example(program, files)
