"""Breaks a correct program by one small edit, and looks whether the report leads back to it."""

from __future__ import annotations

import re
from collections import Counter
from typing import TYPE_CHECKING

from raftoral.lang.fixing import apply_fixes
from raftoral.lang.read import parse_and_check, read
from raftoral.lang.render import render_all
from raftoral.lang.source import Source
from raftoral.registry.files import import_loader
from raftoral.system.assets import asset
from tests.lang.damage import words
from tests.lang.pairs import Pair

if TYPE_CHECKING:
    from random import Random

PAGES = sorted(asset("workflows").rglob("*.rwf"))
NEAR_MIN, SINGLE_MIN = 0.95, 0.90


class Score:
    """Of the edits that left a wrong program: how many were marked within a line, and how many had one report."""

    def __init__(self) -> None:
        self.count: Counter[str] = Counter()

    def edit(self, chance: Random) -> str:
        """Delete, replace, insert, double or mistype one token of a program; return a poor report."""
        path = chance.choice(PAGES)
        text = (
            path.read_text() if chance.random() < 0.5 else Pair(lambda n: chance.randrange(n)).text
        )
        at, other = chance.choice([*re.finditer(r"\w+|[^\w\s]", text)]), chance.choice(words())
        word, cut = at[0], chance.randrange(len(at[0]))
        typo = (
            word[:cut]
            + chance.choice(["", word[cut] * 2, chance.choice("aeinrst")])
            + word[cut + 1 :]
        )
        new = chance.choice(["", other, f"{other} {word}", f"{word} {word}", typo])
        source = Source(path.name, text[: at.start()] + new + text[at.end() :])
        errors = [
            one
            for one in read(source, import_loader(path)).diagnostics.all()
            if one.severity == "error"
        ]
        if not errors:
            return ""
        line, report = source.place(at.start())[0], render_all(errors, source)
        for fix in errors[0].fixes if len(errors) == 1 else ():
            assert parse_and_check(Source("", apply_fixes(source.text, [fix])[0]), None).file, (
                report
            )
        is_near = any(
            abs(source.place(one.span.start)[0] - line) <= 1
            for one in (errors[0], *errors[0].labels)
        )
        self.count.update(edits=1, near=int(is_near), single=int(len(errors) == 1))
        return (
            ""
            if is_near and len(errors) == 1
            else f"{word!r} -> {new!r} in {line}: {source.line(line)}\n{report}"
        )

    def share(self, name: str) -> float:
        """Return a count as a part of all edits."""
        return self.count[name] / max(1, self.count["edits"])

    def is_good(self) -> bool:
        """Return whether both goals are met."""
        return self.share("near") >= NEAR_MIN and self.share("single") >= SINGLE_MIN

    def __str__(self) -> str:
        return (
            f"{self.count['edits']:,} edits broke a program: the first report marks a place within one line in "
            f"{self.share('near'):.1%}, there is only one report in {self.share('single'):.1%}"
        )
