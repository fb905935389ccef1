"""What a report offers to change mends what it reports."""

from __future__ import annotations

import re
from functools import cache
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING

import pytest

from raftoral.lang.diagnostics import Edit, Fix
from raftoral.lang.fixing import apply_fixes, apply_safe_fixes
from raftoral.lang.read import read
from raftoral.lang.reductions.literals import percent
from raftoral.lang.source import Source, Span
from tests.lang.corpus import for_each

if TYPE_CHECKING:
    from raftoral.lang.diagnostics import Diagnostic

FOLDERS = (Path(__file__).parent / "errors", Path(__file__).parent / "slips")
FILES = [path for folder in FOLDERS for path in sorted(folder.glob("*.rwf"))]


def reports(source: Source) -> tuple[Diagnostic, ...]:
    """Return everything that is said about a source."""
    return read(source).diagnostics.all()


@cache
def offered() -> dict[str, tuple[Source, Diagnostic, Fix]]:
    """Return every fix that the corpus of mistakes gets."""
    found = []
    for path in FILES:
        source = Source(path.name, re.sub(r" *###.*", "", path.read_text())).clean()
        found += [(source, one, fix) for one in reports(source) for fix in one.fixes]
    return {f"{each[0].path} {number}": each for number, each in enumerate(found)}


@pytest.mark.release
@for_each(offered, in_ci_every=5)
def test_a_fix_answers_its_report(name: str) -> None:
    """After the change the report is gone, and what is read before it is as it was."""
    source, report, fix = offered()[name]
    text, count = apply_fixes(source.text, [fix])
    assert count == 1
    before = [(one.code, one.message) for one in reports(source)]
    after = [(one.code, one.message) for one in reports(Source(source.path, text))]
    key = (report.code, report.message)
    assert after.count(key) < before.count(key), (report.message, fix.title)


@pytest.mark.long
def test_most_misspelt_words_have_a_fix() -> None:
    """Names, words and slips are offered for replacement, some of them safely."""
    assert len(offered()) > 25
    assert {"RWF0001", "RWF0002", "RWF0003", "RWF0005", "RWF0201", "RWF0203"} <= {
        one.code for _, one, _ in offered().values()
    }
    assert {one.code for _, one, fix in offered().values() if fix.safe} >= {"RWF0003", "RWF0005"}


@pytest.mark.long
def test_safe_fixes_are_made_until_none_is_left() -> None:
    """Mending one mistake shows the next; all of them are told."""
    text = 'worklow w version 1 (x: int) {\n  if x == 1 { log 1; } elif x == 2 { raise "no" }\n}\n'
    source, done = apply_safe_fixes(Source("x.rwf", text), reports)
    assert source.text == (
        'workflow w version 1 (x: int) {\n  if x == 1 { log 1 } else if x == 2 { fail "no" }\n}\n'
    )
    assert sorted(one.code for one in done) == ["RWF0003", "RWF0005"]


def test_changes_that_meet_are_not_made_together() -> None:
    """Of two changes of one place the first is made."""
    one = Fix("a", (Edit(Span(0, 3), "x"),))
    two = Fix("b", (Edit(Span(2, 5), "y"),))
    three = Fix("c", (Edit(Span(5, 5), "z"),))
    assert apply_fixes("abcdef", [one, two, three]) == ("xdezf", 2)


def test_a_change_that_was_skipped_is_not_reported_as_made():
    """Even if a later one was made."""
    spans = {"one": Span(0, 3), "two": Span(2, 5), "three": Span(5, 5)}
    found = [
        SimpleNamespace(code=code, fixes=[Fix(code, (Edit(span, "x"),), safe=True)])
        for code, span in spans.items()
    ]
    _, done = apply_safe_fixes(
        Source("", "abcdef"), lambda it: found if it.text == "abcdef" else []
    )
    assert [each.code for each in done] == ["one", "three"]


def test_zeros_before_a_percentage_do_not_change_it():
    """Only significant digits are cut."""
    assert [percent(SimpleNamespace(value=text)) for text in ("00050%", "0%")] == [50, 0]
