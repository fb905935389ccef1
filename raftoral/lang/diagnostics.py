"""Diagnostics as data: a code, a location, a message and suggested fixes.

Errors in a source never raise. Every stage adds to one `Diagnostics`, and `render` formats them.

The codes are stable: RWF00xx syntax, 01xx definitions, 02xx names, types and control flow, 03xx effects, 04xx
limits, 05xx warnings.
"""

from __future__ import annotations

import difflib
import re
from typing import TYPE_CHECKING, Final, Literal, TypeAlias

from raftoral.lang.node import changed, node
from raftoral.lang.source import Span

if TYPE_CHECKING:
    from collections.abc import Iterable

Severity: TypeAlias = Literal["error", "warning"]

_UNUSED: Final = frozenset({"RWF0501", "RWF0502", "RWF0506"})

REPORTS_MAX: Final = 50
"""The most errors, and the most warnings, that are kept for one source."""

NEAR_MAX: Final = 400
"""The most candidates that an unknown name is compared with."""


class Enough(Exception):
    """Raised to stop checking when `REPORTS_MAX` errors have been reported."""


@node
class Label:
    """A secondary location of a diagnostic, with an explanation."""

    span: Span
    text: str


@node
class Edit:
    """Replaces a span of the source with ``text``."""

    span: Span
    text: str


@node
class Fix:
    """Edits that correct an error. Editors show ``title`` in their menu.

    A fix is ``safe`` if it is the only plausible correction. `raftoral check --fix` applies only safe fixes.
    """

    title: str
    edits: tuple[Edit, ...]
    safe: bool = False


def replacing(span: Span, text: str, *, safe: bool = False) -> tuple[Fix, ...]:
    """Return a fix that replaces ``span`` with ``text``."""
    title = f"write `{text.strip()}`" if text else "remove it"
    return (Fix(title, (Edit(span, text),), safe),)


def inserting(offset: int, text: str, *, safe: bool = False) -> tuple[Fix, ...]:
    """Return a fix that inserts ``text`` at ``offset``."""
    return (Fix(f"add `{text.strip()}`", (Edit(Span(offset, offset), text),), safe),)


def inner_edit(start: int, old: str, new: str) -> Edit:
    """Return the edit that turns ``old``, at offset ``start``, into ``new``, trimmed to the words that differ."""
    before, after = (re.findall(r"\w+|\W", each) for each in (old, new))
    while before and after and before[0] == after[0]:
        start += len(before.pop(0))
        del after[0]
    while before and after and before[-1] == after[-1]:
        del before[-1], after[-1]
    return Edit(Span(start, start + len("".join(before))), "".join(after))


class Meant(str):
    """A "did you mean" label. ``word`` is the suggested name."""

    __slots__ = ("word",)

    def __new__(cls, word: str) -> Meant:
        """Return ``did you mean `word`?``."""
        made = super().__new__(cls, f"did you mean `{word}`?")
        made.word = word
        return made

    word: str


@node
class Diagnostic:
    """An error or a warning.

    ``message`` says what is wrong, and ``label`` is printed next to the caret. ``labels`` mark related locations,
    ``help`` says what to write, ``notes`` say why, and ``fixes`` are edits that a tool can apply.
    """

    code: str
    message: str
    span: Span
    label: str = ""
    labels: tuple[Label, ...] = ()
    help: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()
    severity: Severity = "error"
    fixes: tuple[Fix, ...] = ()


class Diagnostics:
    """Collects the diagnostics of all stages, at most one per code and location."""

    def __init__(self) -> None:
        self._found: dict[tuple[str, int], Diagnostic] = {}
        self._warnings = 0

    def add(self, one: Diagnostic) -> None:
        """Add a diagnostic, unless one with the same code starts at the same offset.

        Raises `Enough` after adding the last of `REPORTS_MAX` errors, to stop the checker. Warnings beyond that
        limit are dropped.
        """
        if isinstance(one.label, Meant) and not one.fixes:
            one = changed(one, fixes=replacing(one.span, one.label.word))
        key = (one.code, one.span.start)
        if key in self._found:
            return
        if one.severity == "warning":
            self._warnings += 1
            if self._warnings > REPORTS_MAX:
                return
        self._found[key] = one
        if len(self._found) - min(self._warnings, REPORTS_MAX) >= REPORTS_MAX:
            raise Enough

    def error(
        self,
        code: str,
        message: str,
        span: Span,
        label: str = "",
        *,
        labels: tuple[Label, ...] = (),
        help: tuple[str, ...] = (),
        notes: tuple[str, ...] = (),
        fixes: tuple[Fix, ...] = (),
    ) -> None:
        """Add an error."""
        self.add(Diagnostic(code, message, span, label, labels, help, notes, fixes=fixes))

    def warning(
        self,
        code: str,
        message: str,
        span: Span,
        label: str = "",
        *,
        help: tuple[str, ...] = (),
        fixes: tuple[Fix, ...] = (),
    ) -> None:
        """Add a warning. Warnings do not prevent compilation."""
        self.add(Diagnostic(code, message, span, label, (), help, (), "warning", fixes))

    def __len__(self) -> int:
        """Return the number of diagnostics so far."""
        return len(self._found)

    def take(self, others: Diagnostics) -> None:
        """Add all diagnostics of ``others``."""
        for one in others._found.values():
            self.add(one)

    @property
    def has_errors(self) -> bool:
        """Whether any diagnostic is an error."""
        return any(one.severity == "error" for one in self._found.values())

    def all(self) -> tuple[Diagnostic, ...]:
        """Return all diagnostics in source order.

        Warnings about unused names are omitted if there are errors, because an error may have caused them.
        """
        wrong = self.has_errors
        kept = [one for one in self._found.values() if not (wrong and one.code in _UNUSED)]
        return tuple(sorted(kept, key=lambda one: (one.span.start, one.code)))


def nearest(word: str, known: Iterable[str]) -> str | None:
    """Return the name in ``known`` that ``word`` is most likely a misspelling of, or None."""
    pool = sorted({k for k in known if k != word})
    folded = word.lower()
    for one in pool:
        if one.lower() == folded:
            return one
    size = len(word)
    near = [one for one in pool if abs(len(one) - size) <= 1 + size // 3][:NEAR_MAX]
    found = difflib.get_close_matches(word[:80], near, 5, 0.5)
    best = max(found, key=lambda one: likeness(word, one), default="")
    return best if likeness(word, best) >= 0.7 else None


def likeness(one: str, other: str) -> float:
    """Return the similarity of two words, from 0 to 1. Swapped letters and wrong vowels are penalized less."""
    ratio = difflib.SequenceMatcher(None, one[:80], other[:80]).ratio()
    is_swapped = len(one) > 1 and sorted(one) == sorted(other)
    sounds = {re.sub("[aeiouy]+", "a", each) for each in (one, other)}
    return (ratio + 1) / 2 if is_swapped or (len(one) > 2 and len(sounds) == 1) else ratio


def did_you_mean(word: str, known: Iterable[str], otherwise: str = "") -> str:
    """Return a `Meant` label for the closest name in ``known``, or ``otherwise`` if none is close."""
    near = nearest(word, known)
    return Meant(near) if near else otherwise
