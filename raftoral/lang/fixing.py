"""Applies the fixes that diagnostics suggest to a source."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftoral.lang.source import Source

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from raftoral.lang.diagnostics import Diagnostic, Fix

ROUNDS_MAX: Final = 20
"""Fixing one error can reveal another, so fixes are applied in up to this many rounds."""


def apply_fixes(text: str, fixes: Iterable[Fix]) -> tuple[str, int]:
    """Apply fixes, skipping any that overlaps an earlier one. Returns the new text and the number applied."""
    fixes = [*fixes]
    applied = _without_overlaps(fixes)
    for start, end, new in sorted(
        (it for n in applied for it in _edits_of(fixes[n])), reverse=True
    ):
        text = text[:start] + new + text[end:]
    return text, len(applied)


def _without_overlaps(fixes: list[Fix]) -> list[int]:
    """Return the indexes of the fixes that overlap no earlier one that is kept."""
    accepted: list[tuple[int, int, str]] = []
    kept = []
    for index, fix in enumerate(fixes):
        edits = _edits_of(fix)
        if not any(_overlap(edit, other) for edit in edits for other in accepted):
            accepted += edits
            kept.append(index)
    return kept


def _edits_of(fix: Fix) -> list[tuple[int, int, str]]:
    return [(edit.span.start, edit.span.end, edit.text) for edit in fix.edits]


def _overlap(edit: tuple[int, int, str], other: tuple[int, int, str]) -> bool:
    """Return whether two (start, end, text) edits overlap or start at the same offset."""
    (start, end, _), (other_start, other_end, _) = edit, other
    return (start < other_end and other_start < end) or start == other_start


def apply_safe_fixes(
    source: Source, check: Callable[[Source], Iterable[Diagnostic]]
) -> tuple[Source, list[Diagnostic]]:
    """Apply all safe fixes. Returns the new source and the diagnostics that were fixed.

    A fix is safe if it is the only plausible correction. ``check`` returns the diagnostics of a source.
    """
    fixed: list[Diagnostic] = []
    for _ in range(ROUNDS_MAX):
        fixable = [
            diagnostic for diagnostic in check(source) if any(fix.safe for fix in diagnostic.fixes)
        ]
        safe = [next(fix for fix in diagnostic.fixes if fix.safe) for diagnostic in fixable]
        text, count = apply_fixes(source.text, safe)
        if not count:
            break
        fixed += (fixable[index] for index in _without_overlaps(safe))
        source = Source(source.path, text)
    return source, fixed
