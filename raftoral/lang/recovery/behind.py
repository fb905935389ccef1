"""Uses the checker's diagnostics for a source whose syntax errors were repaired.

They serve two purposes. A repair that does not type-check is withdrawn, and name and type errors are mapped back
to the original source, so that they appear together with the syntax errors. Repairs preserve line numbers.
"""

from __future__ import annotations

import re
from difflib import SequenceMatcher
from typing import TYPE_CHECKING, Final

from raftoral.lang.grammar import keywords
from raftoral.lang.node import changed
from raftoral.lang.recovery.guesses import GAP
from raftoral.lang.recovery.habits import LINE_MAX
from raftoral.lang.recovery.scanner import ITEMS
from raftoral.lang.source import Span

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from raftoral.lang.diagnostics import Diagnostic
    from raftoral.lang.recovery.guesses import Guess
    from raftoral.lang.source import Source

_LOCAL: Final = frozenset({"RWF0201", "RWF0203", "RWF0204", "RWF0210", "RWF0213", "RWF0214"})
"""Errors that depend only on the names in their own line, not on the surrounding statements."""
_DEFINITION: Final = re.compile(rf"(?:{'|'.join(ITEMS)})\b")
_WORD: Final = re.compile(r"[A-Za-z_]\w*")


def _is_complete(guess: Guess) -> bool:
    has_gap = any(GAP in each.text for each in guess.edits)
    return bool(guess.edits) and guess.is_whole and not guess.is_wild and not has_gap


def refuted(
    guesses: Mapping[int, Sequence[Guess]], mended: Source, errors: Sequence[Diagnostic]
) -> set[int]:
    """Return the lines whose repair does not type-check.

    The rewrite of a known habit may leave a second error, if that error has its own fix. A token that merely
    makes the source parse may not. A safe repair is unambiguous, so it is kept whatever else is wrong in its
    line.
    """
    found = set()
    for one in errors:
        own = guesses.get(line := mended.place(one.span.start)[0], ())
        is_blind = any(each.code == "RWF0001" for each in own)
        if (
            own
            and all(map(_is_complete, own))
            and not all(each.safe for each in own)
            and one.code != "RWF0232"
            and (is_blind or not one.fixes)
        ):
            found.add(line)
    return found


def independent(
    guesses: Mapping[int, Sequence[Guess]],
    written: Source,
    mended: Source,
    errors: Sequence[Diagnostic],
) -> Iterator[Diagnostic]:
    """Yield the errors that no uncertain repair can have caused, with their spans mapped to ``written``."""
    unsure = {line: own for line, own in guesses.items() if not all(map(_is_complete, own))}
    before, after = written.text.split("\n"), mended.text.split("\n")
    if len(before) != len(after):
        return
    homes, home = [], 0
    for number, text in enumerate(before):
        home = number if _DEFINITION.match(text) else home
        homes.append(home)
    lost: set[int] = set()
    for line, own in unsure.items():
        home = homes[line - 1]
        in_block = home != line - 1 and before[home].startswith(("workflow", "fn", "test"))
        if not in_block or any(each.code in ("RWF0002", "RWF0004") for each in own):
            return  # A declaration or the nesting is uncertain, which could cause any error.
        lost |= {
            line - 1,
            *(n for n, one in enumerate(homes) if one == home and before[n] != after[n]),
        }
    names = {word for n in lost for word in _WORD.findall(before[n])} - keywords()
    for one in errors:
        n = mended.place(one.span.start)[0] - 1
        if any(homes[n] == homes[each] for each in lost) and one.code not in _LOCAL:
            continue
        if n not in lost and names.isdisjoint(_WORD.findall(mended.text[slice(*one.span)])):
            yield from _moved(one, written, mended)


def _moved(one: Diagnostic, written: Source, mended: Source) -> Iterator[Diagnostic]:
    """Map a diagnostic to the original source, dropping labels and fixes that refer to repaired text."""

    def place(span: Span) -> Span | None:
        start, end = (_offset(each, written, mended) for each in span)
        if start is None or end is None or written.text[start:end] != mended.text[slice(*span)]:
            return None
        return Span(start, end)

    start = _offset(one.span.start, written, mended)
    if start is None:
        return
    labels = tuple(changed(each, span=at) for each in one.labels if (at := place(each.span)))
    fixes = tuple(
        changed(fix, edits=tuple(changed(each, span=place(each.span)) for each in fix.edits))
        for fix in one.fixes
        if all(place(each.span) for each in fix.edits)
    )
    yield changed(one, span=place(one.span) or Span(start, start + 1), labels=labels, fixes=fixes)


def _offset(offset: int, written: Source, mended: Source) -> int | None:
    number, column = mended.place(offset)
    old, new, start = written.line(number), mended.line(number), written.starts[number - 1]
    if old == new:
        return start + column - 1
    if max(len(old), len(new)) <= 2 * LINE_MAX:
        for a, b, size in SequenceMatcher(None, old, new, autojunk=False).get_matching_blocks():
            if b <= column - 1 <= b + size:
                return start + a + column - 1 - b
    return None
