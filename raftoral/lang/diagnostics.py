"""Diagnostics as data: a code, a location, a message and suggested fixes.

The compiler of `.rwf` workflows does not stop at the first error in a source. Its stages add to a `Diagnostics`, which
interrupts them only after `DIAGNOSTICS_MAX` errors.

The last part of this module finds the name that a misspelt one probably stands for, for "did you mean" labels.

The codes are stable: RWF00xx syntax, 01xx definitions, 02xx names, types and control flow, 03xx effects, 04xx
limits, 05xx warnings.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final, Literal, TypeAlias

from raftoral.advice.wording import similar_names
from raftoral.lang.source import Span

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

Severity: TypeAlias = Literal["error", "warning"]

_UNUSED_NAME_CODES: Final = frozenset({"RWF0501", "RWF0502", "RWF0506"})
"""The warnings about unused names."""

# The parts of a name that reverse its meaning. `unlock` is close to `lock`, but would be a harmful suggestion for it. A
# part must not follow a letter. `un`, `de` and the like also need four letters after them, so `unit` has none.
_OPPOSITES: Final = re.compile(
    r"(?<![a-z])(?:(?:un|de|dis|en|in|ex|im)(?=[a-z]{4})|min|max|not_?|up|down)"
)

DIAGNOSTICS_MAX: Final = 50
"""The most errors, and the most warnings, that are kept for one source."""

CANDIDATES_MAX: Final = 400
"""The most candidates that an unknown name is compared with."""

_COMPARED_CHARS_MAX: Final = 80
"""Long names are cut to this length before they are compared, to bound the time that takes."""

# How similar a name must be, from 0 to 1, to get onto the short list, and then to be suggested.
_SHORT_LIST_SIMILARITY_MIN: Final = 0.5
_SUGGESTED_SIMILARITY_MIN: Final = 0.7


class TooManyErrors(Exception):
    """Raised to stop checking when `DIAGNOSTICS_MAX` errors have been reported."""


@dataclass(frozen=True, slots=True)
class Label:
    """A secondary location of a diagnostic, with an explanation."""

    span: Span
    text: str


@dataclass(frozen=True, slots=True)
class Edit:
    """Replaces a span of the source with ``text``."""

    span: Span
    text: str


@dataclass(frozen=True, slots=True)
class Fix:
    """Edits that correct an error. Editors show ``title`` in their menu.

    A fix is ``safe`` if it is the only plausible correction. `raftoral check --fix` applies only safe fixes.
    """

    title: str
    edits: tuple[Edit, ...]
    safe: bool = False


def replace_fix(span: Span, text: str, *, safe: bool = False) -> tuple[Fix, ...]:
    """Return a fix that replaces ``span`` with ``text``."""
    title = f"write `{text.strip()}`" if text else "remove it"
    return (Fix(title, (Edit(span, text),), safe),)


def insert_fix(offset: int, text: str, *, safe: bool = False) -> tuple[Fix, ...]:
    """Return a fix that inserts ``text`` at ``offset``."""
    return (Fix(f"add `{text.strip()}`", (Edit(Span(offset, offset), text),), safe),)


def minimal_edit(start: int, old: str, new: str) -> Edit:
    """Return the edit that turns ``old``, at offset ``start``, into ``new``, trimmed to the words that differ.

    For ``let x = nil`` and ``let x = none``, it replaces only ``nil``.
    """
    # Split both into words and single other characters. Then drop their common start, and their common end.
    before, after = (re.findall(r"\w+|\W", text) for text in (old, new))
    while before and after and before[0] == after[0]:
        start += len(before.pop(0))
        del after[0]
    while before and after and before[-1] == after[-1]:
        del before[-1], after[-1]
    return Edit(Span(start, start + len("".join(before))), "".join(after))


class Suggestion(str):
    """A "did you mean" label. ``word`` is the suggested name."""

    __slots__ = ("word",)

    def __new__(cls, word: str) -> Suggestion:
        """Return ``did you mean `word`?``."""
        label = super().__new__(cls, f"did you mean `{word}`?")
        label.word = word
        return label

    word: str


@dataclass(frozen=True, slots=True)
class Diagnostic:
    """An error or a warning.

    ``message`` says what is wrong, and ``label`` is printed next to the caret. ``labels`` mark related locations,
    ``help`` says what to write, ``notes`` say why, and ``fixes`` are edits that a tool can apply.

    A *slip* (``is_slip``) is a warning about code that is most likely wrong. `raftoral check` and a deploy treat it as
    an error, unless a comment silences it. Such code still compiles, because deployed versions may contain it.

    The last two fields help error recovery to find a fix. ``mismatch`` names the expected and the actual type, such as
    ``("int", "decimal")``. ``needs_new_name`` says that renaming the symbol at ``span`` would correct the error.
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
    is_slip: bool = False
    mismatch: tuple[str, str] | None = None
    needs_new_name: bool = False


class Diagnostics:
    """Collects the diagnostics of all stages, at most one per code and location."""

    def __init__(self) -> None:
        self._by_location: dict[tuple[str, int], Diagnostic] = {}
        self._errors = self._warnings = 0
        self.filter: Callable[[Iterable[Diagnostic]], Iterable[Diagnostic]] = iter
        """Drops the warnings that a comment in the source silences, before they count towards the limit. It may also
        add advice to a warning. The default passes everything on."""

    def add(self, diagnostic: Diagnostic) -> None:
        """Add a diagnostic, unless one with the same code starts at the same offset.

        Raises `TooManyErrors` after adding the last of `DIAGNOSTICS_MAX` errors, to stop the checker.
        Warnings beyond that limit are dropped, except for slips.
        """
        # A "did you mean" label implies its fix.
        if isinstance(diagnostic.label, Suggestion) and not diagnostic.fixes:
            diagnostic = replace(
                diagnostic, fixes=replace_fix(diagnostic.span, diagnostic.label.word)
            )
        key = (diagnostic.code, diagnostic.span.start)
        if key in self._by_location:
            return
        filtered = [*self.filter([diagnostic])]
        if not filtered:
            return
        if diagnostic.severity == "warning":
            self._warnings += 1
            if self._warnings > DIAGNOSTICS_MAX and not diagnostic.is_slip:
                return
        self._by_location[key] = filtered[0]
        if diagnostic.severity == "error":
            self._errors += 1
        if self._errors >= DIAGNOSTICS_MAX:
            raise TooManyErrors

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
        is_slip: bool = False,
    ) -> None:
        """Add a warning. Warnings do not prevent compilation."""
        self.add(
            Diagnostic(
                code,
                message,
                span,
                label,
                help=help,
                severity="warning",
                fixes=fixes,
                is_slip=is_slip,
            )
        )

    def explain_optional(self, cause: Label, end: int) -> None:
        """Add the label ``cause`` to the first error about an optional type between that label and the offset ``end``.

        Suppose that a branch ends in an endless loop. The checker assumes that it gives none after that loop, so a
        later use of its value gets "this may be none". That error is puzzling without a label on the loop.
        """
        for key, each in self._by_location.items():
            # RWF0211 is the error for a value that may be none. The other codes RWF021x count if their message names an
            # optional type, which is written like `int?`.
            is_optional = each.code == "RWF0211" or (
                each.code.startswith("RWF021") and "?" in each.message
            )
            if is_optional and cause.span.start < each.span.start <= end:
                self._by_location[key] = replace(each, labels=(*each.labels, cause))
                return

    def __len__(self) -> int:
        """Return the number of diagnostics so far."""
        return len(self._by_location)

    def extend(self, others: Diagnostics) -> None:
        """Add all diagnostics of ``others``."""
        for diagnostic in others._by_location.values():
            self.add(diagnostic)

    @property
    def has_errors(self) -> bool:
        """Whether any diagnostic is an error."""
        return any(diagnostic.severity == "error" for diagnostic in self._by_location.values())

    def all(self) -> tuple[Diagnostic, ...]:
        """Return all diagnostics in source order.

        Warnings about unused names are omitted if there are errors, because an error may have caused them.
        """
        has_errors = self.has_errors
        kept = [
            diagnostic
            for diagnostic in self._by_location.values()
            if not (has_errors and diagnostic.code in _UNUSED_NAME_CODES)
        ]
        return tuple(sorted(kept, key=lambda diagnostic: (diagnostic.span.start, diagnostic.code)))


def closest_match(word: str, known: Iterable[str]) -> str | None:
    """Return the name in ``known`` that ``word`` is most likely a misspelling of, or None."""
    pool = sorted({k for k in known if k != word and not _are_opposites(k, word)})
    # A name that differs only in case wins at once.
    folded = word.lower()
    for name in pool:
        if name.lower() == folded:
            return name
    size = len(word)
    # Names of a very different length cannot be close, and comparing is slow.
    candidates = [name for name in pool if abs(len(name) - size) <= 1 + size // 3][:CANDIDATES_MAX]

    # Take a short list by plain similarity, and rank it by the measure that knows typical typos.
    similar = similar_names(
        word[:_COMPARED_CHARS_MAX], candidates, _SHORT_LIST_SIMILARITY_MIN, limit=5
    )
    best = max(similar, key=lambda name: similarity(word, name), default="")
    return best if similarity(word, best) >= _SUGGESTED_SIMILARITY_MIN else None


def _are_opposites(word: str, other: str) -> bool:
    """Return whether two names differ only in a part that reverses their meaning."""
    word, other = word.lower(), other.lower()
    return word != other and _OPPOSITES.sub("", word) == _OPPOSITES.sub("", other)


def similarity(word: str, other: str) -> float:
    """Return the similarity of two words, from 0 to 1. Swapped letters and wrong vowels are penalized less."""
    from difflib import SequenceMatcher

    ratio = SequenceMatcher(None, word[:_COMPARED_CHARS_MAX], other[:_COMPARED_CHARS_MAX]).ratio()
    # The same letters in another order: `recieve` for `receive`.
    is_swapped = len(word) > 1 and sorted(word) == sorted(other)
    # Equal once each run of vowels is replaced by "a": `seperate` for `separate`.
    sounds = {re.sub("[aeiouy]+", "a", text) for text in (word, other)}
    differs_in_vowels = len(word) > 2 and len(sounds) == 1
    # For these typical typos, halve the distance to 1.
    return (ratio + 1) / 2 if is_swapped or differs_in_vowels else ratio


def did_you_mean(word: str, known: Iterable[str], otherwise: str = "") -> str:
    """Return a `Suggestion` label for the closest name in ``known``, or ``otherwise`` if none is close."""
    suggestion = closest_match(word, known)
    return Suggestion(suggestion) if suggestion else otherwise
