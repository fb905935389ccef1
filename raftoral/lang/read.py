"""The compiler's front end: parses and checks a source, and collects its diagnostics.

This is the part of `compile` that tools need. It does not evaluate runs or serialize units.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final

from raftoral.lang import deprecated
from raftoral.lang.check.program import Program
from raftoral.lang.diagnostics import Diagnostic, Diagnostics, Enough
from raftoral.lang.node import changed, node
from raftoral.lang.parse import bounded, explained, parse
from raftoral.lang.source import Source

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from raftoral.lang import ast
    from raftoral.lang.check.test_blocks import Trial
    from raftoral.lang.definitions import Mention
    from raftoral.lang.ir import Unit
    from raftoral.lang.source import Span

TRIES_MAX: Final = 150
LETTERS_TRIED_MAX: Final = 400_000
"""Limits on the candidate fixes that error recovery checks: their number, and their total characters."""


@node
class Read:
    """The result of checking a source: its units (none if there are errors), tests and diagnostics.

    ``sources`` holds the imported files by path, relative to the source's directory. ``types`` holds the type of
    each variable, keyed by the span of its declaration. ``file`` is None if the source does not parse.
    """

    units: tuple[Unit, ...]
    trials: tuple[Trial, ...]
    sources: Mapping[str, Source]
    diagnostics: Diagnostics
    file: ast.File | None
    types: Mapping[Span, str]
    mentions: list[Mention]


def read(source: Source, load: Callable[[str], Source | None] | None = None) -> Read:
    """Parse and check a clean source, with error recovery. ``load`` reads imported files by path."""
    found = checked(source, load)
    if (found.file is not None and not found.diagnostics.has_errors) or not bounded(
        source, Diagnostics()
    ):
        return found
    reports = _Teacher(source, load, found).reports()
    better = Diagnostics()
    with suppress(Enough):
        for one in reports:
            better.add(one)
    return changed(found, diagnostics=better)


class _Teacher:
    """Finds the root causes of errors by checking candidate fixes, within a work budget."""

    def __init__(
        self, source: Source, load: Callable[[str], Source | None] | None, found: Read
    ) -> None:
        self._source, self._load, self._found = source, load, found
        self._left = min(TRIES_MAX, LETTERS_TRIED_MAX // max(1, len(source.text)))
        self._known: dict[str, Read] = {}
        self._weigh(found)

    def _weigh(self, found: Read) -> None:
        """Drop the remaining budget if a check hit a limit or produced very many diagnostics."""
        is_heavy = any(
            one.code in ("RWF0218", "RWF0403", "RWF0404") for one in found.diagnostics.all()
        )
        if is_heavy or len(found.diagnostics) * len(self._source.text) > LETTERS_TRIED_MAX:
            self._left = 0

    def _tried(self, text: str) -> Read | None:
        """Check a candidate text. Returns None if it does not parse or the budget is used up."""
        if text not in self._known:
            if not self._left:
                return None
            self._left -= 1
            self._known[text] = checked(Source(self._source.path, text), self._load)
        return None if self._known[text].file is None else self._known[text]

    def _reports_of(self, text: str) -> tuple[Diagnostic, ...] | None:
        found = self._tried(text)
        return None if found is None else found.diagnostics.all()

    def _wrong_lines(self, text: str) -> set[int] | None:
        if (reports := self._reports_of(text)) is None:
            return None
        wrong = (one for one in reports if one.severity == "error" and one.code != "RWF0232")
        return {text.count("\n", 0, one.span.start) + 1 for one in wrong}

    def _taught(self, source: Source, found: Read) -> list[Diagnostic]:
        from raftoral.lang.recovery.meaning import taught
        from raftoral.lang.symbols import Index

        symbols = Index(found.file, found.mentions).symbols if found.file and self._left else []
        return [*taught(source, found.diagnostics.all(), symbols, self._reports_of)]

    def _errors_behind(self, text: str) -> tuple[Source, list[Diagnostic]]:
        """Check a text whose syntax errors were repaired, and return it with its remaining errors."""
        mended = Source(self._source.path, text)
        if (found := self._tried(text)) is None:
            return mended, []
        self._weigh(found)
        return mended, [one for one in self._taught(mended, found) if one.severity == "error"]

    def reports(self) -> list[Diagnostic]:
        """Return one diagnostic per root cause."""
        from raftoral.lang.recovery.behind import independent, refuted

        syntax = explained(self._source, self._wrong_lines)
        if not syntax.reports:
            return self._taught(self._source, self._found)
        mended, errors = self._errors_behind(syntax.text)
        if lines := refuted(syntax.guesses(), mended, errors):
            syntax = explained(self._source, self._wrong_lines, lines)
            mended, errors = self._errors_behind(syntax.text)
        return [*syntax.reports, *independent(syntax.guesses(), self._source, mended, errors)]


def checked(source: Source, load: Callable[[str], Source | None] | None) -> Read:
    """Like `read`, but without error recovery. A syntax error may produce no diagnostic."""
    found = _checked(source, Program(load or _nothing))
    if warnings := deprecated.needless_tests(found.diagnostics.all()):
        earlier = _checked(source, Program(load or _nothing, narrows_variables=False))
        if not earlier.diagnostics.has_errors:
            for one in warnings:
                earlier.diagnostics.add(one)
            return earlier
    return found


def _checked(source: Source, program: Program) -> Read:
    diagnostics = Diagnostics()
    file = None
    with suppress(Enough):
        file = parse(source, diagnostics, explain=False)
        if file is not None:
            for one in deprecated.warnings(file, source):
                diagnostics.add(one)
            program.check(file, source, diagnostics)
    return Read(
        program.units,
        program.trials,
        program.sources,
        diagnostics,
        file,
        program.types,
        program.mentions,
    )


def _nothing(path: str) -> None:
    return None
